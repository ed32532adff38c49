"""Plots served against offered load from JSON files of `cargo xtask bench overload --json`. It needs matplotlib.

    python benches/plot_overload.py results.json docs/images/overload.png

Both axes are relative to each cluster's own capacity. Each point is the median across the files. Steps below the
capacity are left out, because they show the recovery.
"""

import argparse
import json
import statistics
import sys
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure

CALLS = {"put": "puts", "txn": "transactions", "get": "CP gets", "scan": "scans"}
COLOURS = {"Annulus": "tab:blue", "etcd": "tab:gray"}
LARGER = {"linestyle": ":", "markerfacecolor": "white"}


def plot(sources: list[Path], target: Path) -> None:
    runs = [json.loads(source.read_text()) for source in sources]
    quotas = {run["cpu_percent"] for run in runs}
    if len(quotas) > 1:
        sys.exit("the runs have different CPU quotas")
    shares: dict[tuple[str, str, int], dict[float, list[float]]] = defaultdict(lambda: defaultdict(list))
    for case in (case for run in runs for case in run["cases"]):
        for step in case["steps"]:
            if step["multiple"] > 1:
                shares[case["call"], case["store"], case["nodes"]][step["multiple"]].append(step["share"])
    if not shares:
        sys.exit("no step exceeds the capacity")
    calls = [call for call in CALLS if any(call == measured for measured, _, _ in shares)]
    clusters = sorted({(store, nodes) for _, store, nodes in shares})
    smallest = min(nodes for _, nodes in clusters)
    highest = max(share for line in shares.values() for rounds in line.values() for share in rounds)
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    legend = {}
    for number, call in enumerate(calls, 1):
        axes = figure.add_subplot(1, len(calls), number, title=CALLS[call], xlabel="offered", ylabel="served")
        for store, nodes in clusters:
            steps = shares[call, store, nodes].items()
            points = sorted((multiple, statistics.median(rounds)) for multiple, rounds in steps)
            if points:
                label = f"{store}, {nodes} nodes"
                style = {"color": COLOURS[store], **(LARGER if nodes > smallest else {})}
                line = zip((1, 1), *points, strict=True)
                (legend[label],) = axes.plot(*line, marker="o", clip_on=False, label=label, **style)
        axes.set_ylim(0, max(1, highest) * 1.05)
        axes.locator_params(axis="x", integer=True)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(f"Load as a multiple of each cluster's capacity, with {quotas.pop()}% of a core per node")
    figure.legend(handles=list(legend.values()), loc="outside lower center", ncols=len(legend), frameon=False)
    figure.savefig(target, metadata={"Software": None})


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("sources", type=Path, nargs="+", help="the JSON files")
parser.add_argument("target", type=Path, help="the PNG file to write")
plot(**vars(parser.parse_args()))
