"""Plots the median throughput in JSON files of `cargo xtask bench compare --json`. It needs matplotlib.

    python benches/plot.py results.json docs/images/throughput.png

If there are several numbers of keys, the largest is plotted.
"""

import argparse
import json
import statistics
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure

NAMES = {
    "annulus": "Rust client",
    "annulus_unary": "stock stubs at the leader",
    "annulus_forwarded": "stock stubs, forwarded",
    "redis": "Valkey, without pipelining",
}


def plot(sources: list[Path], target: Path) -> None:
    samples = [sample for source in sources for sample in json.loads(source.read_text())["samples"]]
    keys = max(sample["keys"] for sample in samples)
    panels: dict[tuple[str, int], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for sample in samples:
        if sample["keys"] == keys:
            panels[sample["workload"], sample["in_flight"]][sample["subject"]].append(sample["throughput"])
    figure = Figure(figsize=(8, 1.4 * len(panels)), layout="constrained")
    for number, ((workload, in_flight), rates) in enumerate(panels.items(), 1):
        axes = figure.add_subplot(len(panels), 1, number, xticks=[], frame_on=False)
        colours = ["tab:blue" if subject.startswith("annulus") else "tab:gray" for subject in rates]
        medians = [statistics.median(rounds) for rounds in rates.values()]
        bars = axes.barh([NAMES.get(subject, subject) for subject in rates], medians, color=colours)
        axes.bar_label(bars, [f"{float(f'{median:.3g}'):,.0f}" for median in medians], padding=3)
        axes.set_title(f"{workload}s per second, {in_flight:,} in flight, {keys:,} keys", loc="left")
        axes.invert_yaxis()
    figure.savefig(target, metadata={"Software": None})


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("sources", type=Path, nargs="+", help="the JSON files")
parser.add_argument("target", type=Path, help="the PNG file to write")
plot(**vars(parser.parse_args()))
