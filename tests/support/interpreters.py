"""Downloads a Python from conda-forge: `python -m tests.support.interpreters 3.14t FOLDER`."""

from __future__ import annotations

import argparse
import asyncio
import shutil
from pathlib import Path

from rattler import Gateway, VirtualPackage, install, solve


async def download(version: str, prefix: Path) -> None:
    """Install a version such as "3.14", or "3.14t" for its free-threaded build, into a folder."""
    abi = f"cp{version.replace('.', '')}"
    downloads = prefix / "downloads"
    shutil.rmtree(prefix, ignore_errors=True)
    packages = await solve(
        ["conda-forge"],
        [f"python {version.removesuffix('t')}.*", f"python_abi * *_{abi}"],
        gateway=Gateway(cache_dir=downloads / "repodata"),
        virtual_packages=VirtualPackage.detect(),
    )
    await install(packages, prefix, cache_dir=downloads / "packages", show_progress=False)
    shutil.rmtree(downloads)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", help="such as 3.14; with a final t, the free-threaded build")
    parser.add_argument("folder", type=Path, help="is replaced; the interpreter is its bin/python")
    options = parser.parse_args()
    asyncio.run(download(options.version, options.folder.absolute()))


if __name__ == "__main__":
    main()
