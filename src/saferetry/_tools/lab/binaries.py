"""Selects the mongod for the demo and the tests, downloading it from conda-forge if necessary.

`python -m saferetry._tools.lab.binaries` does so ahead of time and prints its choice.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from saferetry._base.validation import install_hint
from saferetry._tools.lab.process import LabError

# The pinned release of each series.
RELEASES = {
    "6.0": "6.0.16",
    "7.0": "7.0.34",
    "8.0": "8.0.23",
    "8.3": "8.3.7",
}
DEFAULT_SERIES = "8.0"

_CHANNEL = "conda-forge"
_USE_YOUR_OWN = (
    "To use your own server binary, put mongod on the PATH or set LAB_MONGOD=/path/to/mongod"
)


def find_mongod() -> Path:
    """Return the mongod named by LAB_MONGOD, else the one on the PATH, else a pinned download.

    If LAB_MONGODB_SERIES asks for a release series such as "7.0", only a server of that series is
    returned.

    Raises:
        LabError: A variable is invalid, the two contradict each other, or the download failed.
    """
    series = os.environ.get("LAB_MONGODB_SERIES")
    if series and series not in RELEASES:
        raise LabError(
            f"MONGODB (LAB_MONGODB_SERIES) must be one of {', '.join(RELEASES)}. {_USE_YOUR_OWN}"
        )
    if named := os.environ.get("LAB_MONGOD"):
        binary = Path(named).absolute()
        if not binary.is_file():
            raise LabError(
                f"LAB_MONGOD names {named}, which is not a file: "
                "set it to the path of mongod, or unset it"
            )
        if not _belongs_to(series, binary):
            raise LabError(
                f"LAB_MONGOD names MongoDB {version_of(binary)}, but MONGODB asks for {series}: "
                "unset one of them"
            )
        return binary
    on_path = shutil.which("mongod")
    if on_path and _belongs_to(series, Path(on_path)):
        return Path(on_path).absolute()
    return pinned_mongod(series or DEFAULT_SERIES)


def _belongs_to(series: str | None, binary: Path) -> bool:
    return not series or version_of(binary).startswith(f"{series}.")


def version_of(binary: Path) -> str:
    """Return the version of a mongod, such as "8.0.23".

    Raises:
        LabError: The binary does not run on this machine, or is not a mongod.
    """
    environment = os.environ | library_environment(binary)
    try:
        result = subprocess.run(
            [binary, "--version"], env=environment, capture_output=True, text=True, check=False
        )
    except OSError as exc:
        raise LabError(f"{binary} cannot be run: {exc.strerror}. {_USE_YOUR_OWN}") from exc
    version = re.search(r"db version v(\S+)", result.stdout)
    if version is None:
        reason = result.stderr.strip() or f"exit status {result.returncode}"
        raise LabError(f"{binary} reports no MongoDB version ({reason}). {_USE_YOUR_OWN}")
    return version[1]


def library_environment(binary: Path) -> dict[str, str]:
    """Return the environment variables that point an unpacked server at its own `lib` directory."""
    libraries = binary.resolve().parent.parent / "lib"
    inherited = os.environ.get("LD_LIBRARY_PATH")
    return {"LD_LIBRARY_PATH": f"{libraries}:{inherited}" if inherited else str(libraries)}


def pinned_mongod(series: str) -> Path:
    """Return the pinned mongod of a series from the user's cache, downloading it on first use.

    mongos is in the same directory. Concurrent processes share one download, and an interrupted
    download is restarted.

    Raises:
        LabError: The download failed.
    """
    release = RELEASES[series]
    try:
        return _ensure_cached(release)
    except ModuleNotFoundError as exc:
        raise LabError(
            f"downloading MongoDB needs {exc.name}: {install_hint('lab')}. {_USE_YOUR_OWN}"
        ) from exc
    except Exception as exc:  # rattler's errors have no other common base
        raise LabError(
            f"MongoDB {release} could not be downloaded from conda-forge: {exc}\n{_USE_YOUR_OWN}"
        ) from exc


def _ensure_cached(release: str) -> Path:
    # Optional dependencies, which are not needed with the user's own server.
    from filelock import FileLock  # noqa: PLC0415
    from platformdirs import user_cache_path  # noqa: PLC0415

    cache = user_cache_path("saferetry", ensure_exists=True)
    prefix = cache / f"mongodb-{release}"
    binary = prefix / "bin" / "mongod"
    complete = prefix / ".complete"
    with FileLock(cache / f"mongodb-{release}.lock"):
        if not (complete.exists() and binary.exists()):
            print(f"Downloading MongoDB {release} from conda-forge into {prefix}", file=sys.stderr)
            shutil.rmtree(prefix, ignore_errors=True)
            asyncio.run(_install(release, prefix))
            complete.touch()
    return binary


async def _install(release: str, prefix: Path) -> None:
    # A large import that only the first run needs.
    from rattler import Gateway, VirtualPackage, install, solve  # noqa: PLC0415

    downloads = prefix / "downloads"
    gateway = Gateway(cache_dir=downloads / "repodata", show_progress=True)
    packages = await solve(
        [_CHANNEL],
        [f"mongodb=={release}"],
        gateway=gateway,
        virtual_packages=VirtualPackage.detect(),
    )
    await install(
        packages, target_prefix=prefix, cache_dir=downloads / "packages", show_progress=True
    )
    shutil.rmtree(downloads)  # takes as much space as the installed server


def main() -> None:
    """Print which server will be used, or exit with the reason why there is none."""
    try:
        binary = find_mongod()
        print(f"MongoDB {version_of(binary)}: {binary}")
    except LabError as exc:
        sys.exit(f"saferetry: {exc}")


if __name__ == "__main__":
    main()
