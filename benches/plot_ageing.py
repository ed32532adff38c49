"""Plots the first node's tables in two CSV files of `tests/interop/ageing.py --csv`. It needs matplotlib.

python benches/plot_ageing.py old.csv new.csv docs/images/ageing.png
"""

import argparse
import csv
from pathlib import Path

from matplotlib.figure import Figure


def column(source: Path, *names: str) -> list[float]:
    """The sum of these columns in each sample."""
    rows = csv.DictReader(source.read_text().splitlines())
    return [sum(float(row[name]) for name in names) for row in rows if row["node"] == "1"]


def plot(old: Path, new: Path, target: Path) -> None:
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    axes = figure.add_subplot(xlabel="MiB written", ylabel="MiB on one node")
    written = column(new, "written_mib")
    axes.plot(column(old, "written_mib"), column(old, "tables_mib"), "tab:gray", label="tables without sweeps")
    axes.plot(written, column(new, "tables_mib"), "tab:blue", label="tables with sweeps")
    axes.plot(written, column(new, "live_mib", "history_mib"), "k:", label="keys and watch history")
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.legend(frameon=False)
    figure.savefig(target, metadata={"Software": None})


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("old", type=Path, help="the samples of release 0.1.6")
parser.add_argument("new", type=Path, help="the samples of this build")
parser.add_argument("target", type=Path, help="the PNG file to write")
plot(**vars(parser.parse_args()))
