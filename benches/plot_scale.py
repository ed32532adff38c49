"""Plots throughput against nodes from JSON files of `cargo xtask bench scale --json`. It needs matplotlib.

    python benches/plot_scale.py results.json docs/images/scale.png

Each point is the median of the rates that count, at the best number of calls in flight for that size. The points are
also printed. Rates that do not count are left out, and listed on standard error.
"""

import argparse
import json
import statistics
import sys
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure

CALLS = {"put": "puts", "cp-get": "linearizable gets", "ap-get": "AP gets", "txn": "transactions"}
LINES = {
    "healthy": ("Annulus", {"color": "tab:blue"}),
    "dead": ("Annulus, one node dead", {"color": "tab:blue", "linestyle": ":", "markerfacecolor": "white"}),
    "etcd": ("etcd", {"color": "tab:gray"}),
}


def plot(sources: list[Path], target: Path) -> None:
    runs = [json.loads(source.read_text()) for source in sources]
    pairs = {(it["call"], run["cpu_percent"]) for run in runs for it in run["samples"] if it["stage"] in LINES}
    quotas = dict(pairs)
    if len(quotas) < len(pairs):
        sys.exit("the runs have different CPU quotas for the same call")
    rounds: dict[tuple[str, str, int, int], list[float]] = defaultdict(list)
    for sample in (sample for run in runs for sample in run["samples"] if sample["stage"] in LINES):
        if sample["objection"]:
            print("left out {call}, {stage}, {nodes} nodes: {objection}".format(**sample), file=sys.stderr)
        else:
            report = sample["report"]
            rounds[sample["call"], sample["stage"], sample["nodes"], report["in_flight"]].append(report["throughput"])
    if not rounds:
        sys.exit("no rate counts")
    rates: dict[tuple[str, str], dict[int, float]] = defaultdict(dict)
    for (call, stage, nodes, _), throughputs in rounds.items():
        rates[call, stage][nodes] = max(rates[call, stage].get(nodes, 0), statistics.median(throughputs))
    calls = [call for call in CALLS if any((call, stage) in rates for stage in LINES)]
    sizes = sorted({nodes for line in rates.values() for nodes in line})
    # The sizes of etcd's clusters would crowd the labels.
    ticks = sorted({nodes for (_, stage), line in rates.items() if stage != "etcd" for nodes in line}) or sizes
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    legend = {}
    for number, call in enumerate(calls, 1):
        title = f"{CALLS[call]}\n{quotas[call]}% of a core"
        axes = figure.add_subplot(1, len(calls), number, title=title, xlabel="nodes", xticks=ticks)
        for stage, (label, style) in LINES.items():
            if points := sorted(rates[call, stage].items()):
                print(f"{CALLS[call]}, {label}:", ", ".join(f"{rate:,.0f} on {nodes} nodes" for nodes, rate in points))
                (legend[label],) = axes.plot(*zip(*points, strict=True), marker="o", label=label, **style)
        axes.set_xlim(0, sizes[-1] + 1)
        axes.set_ylim(0, axes.get_ylim()[1] * 1.05)
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("Calls per second, on one machine with a CPU quota per node")
    figure.legend(handles=list(legend.values()), loc="outside lower center", ncols=len(legend), frameon=False)
    figure.savefig(target, metadata={"Software": None})


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("sources", type=Path, nargs="+", help="the JSON files")
parser.add_argument("target", type=Path, help="the PNG file to write")
plot(**vars(parser.parse_args()))
