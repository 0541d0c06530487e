"""Draw the results of `benchmarks.peers` for one upsert. Needs the dependency group `chart`."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.patches import Patch

WORKLOAD = "one upsert"  # the only one that all peers can do
EXACTLY_ONCE = "#00684a"
AT_LEAST_ONCE = "#a9b4bb"


def rounded(rate: float) -> str:
    """Return two significant digits, since further ones differ between rounds."""
    return f"{float(f'{rate:.2g}'):,.0f}"


def draw(report: dict[str, Any]) -> Figure:
    """Return a bar for each variant, in one panel for each network."""
    results = [each for each in report["results"] if each["workload"] == WORKLOAD]
    networks = list(results[0]["messages_per_second"])
    results.sort(key=lambda each: each["messages_per_second"][networks[-1]])
    names = [each["variant"] for each in results]
    colours = [EXACTLY_ONCE if each["exactly_once"] else AT_LEAST_ONCE for each in results]

    figure = Figure(figsize=(8.5, 3.4), layout="constrained")
    panels = figure.subplots(ncols=len(networks), sharex=True, sharey=True)
    for panel, network in zip(panels, networks, strict=True):
        rates = [each["messages_per_second"][network] for each in results]
        panel.bar_label(panel.barh(names, rates, color=colours), fmt=rounded, padding=3)
        panel.set_title(network.capitalize(), loc="left", fontsize="medium")
        panel.margins(x=0.2)
        panel.tick_params(left=False, bottom=False, labelbottom=False)
        panel.spines[["top", "right", "bottom"]].set_visible(False)
    figure.suptitle(f"Messages a second from Kafka to MongoDB, {WORKLOAD} each", weight="bold")
    legend = [
        Patch(color=EXACTLY_ONCE, label="saferetry: exactly once"),
        Patch(color=AT_LEAST_ONCE, label="at least once"),
    ]
    figure.legend(handles=legend, loc="outside lower center", ncols=2, frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.chart", description=__doc__)
    parser.add_argument("results", type=Path, help="the JSON file to read")
    parser.add_argument("chart", type=Path, help="the SVG file to write")
    options = parser.parse_args()
    # With fixed IDs and no date, the same results give the same file.
    mpl.rcParams["svg.hashsalt"] = "peers"
    draw(json.loads(options.results.read_text())).savefig(options.chart, metadata={"Date": None})


if __name__ == "__main__":
    main()
