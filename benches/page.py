#!/usr/bin/env python3
"""Fills copies of RESULTS.md and results/*.md from one whole run, in the folder `page` beside it.

The text between `<!-- bench: SECTION -->` and `<!-- end -->` is replaced. If a section has several
such places, they must be on one page. Each takes one table, and the last takes the rest.

Each line of ratios.csv is a line of the summary. It names the cells that a row must have and the
columns to read, both joined by `|`. `A / B` divides one row by another, and the form `time` inverts
the result.
"""

from __future__ import annotations

import argparse
import csv
import re
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
PLACE = re.compile(r"<!-- bench: (\S+) -->\n.*?<!-- end -->", re.S)
TABLE = re.compile(r"((?:^\|.*\n)+)", re.M)


def cells(table: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()]


def figures(text: str, row: str, column: str) -> list[float]:
    """The first number of each cell that is in a matching row and column, in all tables."""
    found = [
        float(cell.split()[0].replace(",", ""))
        for head, _, *lines in map(cells, TABLE.findall(text))
        for line in lines
        if not row or set(row.split("|")) <= set(line)
        for name, cell in zip(head, line)
        if name in column.split("|")
    ]
    if not found:
        raise ValueError(f"no table has the row '{row}' and the column '{column}'")
    return found


def summary(measured: dict[str, str]) -> str:
    table = "| workload | peer | mneme / peer |\n|---|---|---:|\n"
    for line in csv.DictReader((HERE / "ratios.csv").read_text().splitlines(), delimiter=";"):
        names, cell = line["section"].split("|"), "not run"
        if set(names) <= set(measured):
            text = "".join(measured[name] for name in names)
            own, _, peer = line["row"].partition(" / ")
            ratios = figures(text, own, line["column"])
            if peer:
                ratios = [a / b for a, b in zip(ratios, figures(text, peer, line["column"]))]
            ratios = [round(1 / r if line["form"] == "time" else r, 2) for r in ratios]
            cell = ", ".join(f"**{r:.2f}**" if r < 1 else f"{r:.2f}" for r in ratios)
        table += f"| {line['workload']} | {line['peer']} | {cell} |\n"
    return table


def plot(path: Path, xs: list[float], lines: dict[str, list[float]], **labels: str) -> str:
    """Draws lines on logarithmic axes, and returns the Markdown that shows them."""
    import matplotlib
    from matplotlib.figure import Figure

    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "mneme"})
    figure = Figure((8, 3.6), layout="constrained")
    axes = figure.subplots()
    for name, ys in lines.items():
        axes.loglog(xs, ys, "o-" if name.startswith("mneme") else "s--", label=name)
    axes.set(**labels)
    axes.set_xticks(xs, [f"{x:,.0f}" for x in xs])
    axes.yaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False)
    figure.savefig(path, metadata=dict.fromkeys(["Creator", "Date", "Format", "Type"]))
    return f"![{labels['title']}]({path.name})\n\n"


def plots(measured: dict[str, str], folder: Path) -> str:
    shown = ""
    if text := measured.get("pulls"):
        batches: list[float] = [1, 48, 1024, 16384]
        systems = "mneme local", "mneme tcp", "mneme quic", "redis", "memcached"
        shown += plot(
            folder / "throughput.svg",
            batches,
            {
                s: [figures(text, f"264 B x {n}|{s}", "M rows/s")[0] for n in batches]
                for s in systems
            },
            title="Pull throughput by batch size: one caller, rows of 264 B, MTU 65536",
            xlabel="rows per pull",
            ylabel="million rows/s",
        )
    if text := measured.get("ranking"):
        shown += plot(
            folder / "latency.svg",
            [rate / 1000 for rate in figures(text, "", "offered calls/s of 26 x 1")],
            {system: figures(text, "", f"{system} p99 ms") for system in ("mneme", "valkey")},
            title="Tail latency of a ranking server: 1 row from each of 26 tables",
            xlabel="offered load, thousand calls/s",
            ylabel="p99, ms (the deadline is 20)",
        )
    return shown


def pieces(text: str) -> list[str]:
    """Cuts after each table. Adjacent tables with equal heads are joined, and empty columns go."""
    *parts, rest = TABLE.split(re.sub(r"^`scripts/install_c .*", "", text, flags=re.M))
    tables: list[tuple[str, list[list[str]]]] = []
    for before, lines in zip(parts[::2], map(cells, parts[1::2])):
        if tables and not before.strip() and tables[-1][1][0] == lines[0]:
            tables[-1][1].extend(lines[2:])
        else:
            tables.append((before, lines))
    cut = []
    for before, lines in tables:
        columns = [column for column in zip(*lines) if any(column[2:])]
        cut.append(before + "".join(f"| {' | '.join(line)} |\n" for line in zip(*columns)))
    return [*cut, rest]


def write_page(run: str, folder: Path) -> None:
    if "FAILED" in run or "**Sizes:** quick" in run:
        raise ValueError("the run was quick or has failed: repeat `make bench`")
    head, *rest = re.split(r"^## (\S+)\n", run, flags=re.M)
    ran = dict(zip(rest[::2], rest[1::2]), machine=head.partition("\n")[2], summary="")
    paths = [HERE / "RESULTS.md", *sorted(HERE.glob("results/*.md"))]
    pages = {path.relative_to(HERE): path.read_text() for path in paths}
    places = [name for page in pages.values() for name in PLACE.findall(page)]
    if missing := [name for name in places if name not in ran]:
        raise ValueError(f"it lacks the section {missing[0]}: run `make bench` without ONLY")
    (folder / "results").mkdir(parents=True, exist_ok=True)
    measured = {name: text for name, text in ran.items() if TABLE.search(text)}
    ran["summary"] = f"{summary(measured)}\n{plots(measured, folder)}"
    left = {name: pieces(text) for name, text in ran.items()}

    def fill(_: object) -> str:
        name = places.pop(0)
        count = 1 if name in places else len(left[name])
        text, left[name] = "".join(left[name][:count]), left[name][count:]
        return f"<!-- bench: {name} -->\n\n{text.strip()}\n\n<!-- end -->"

    for path, page in pages.items():
        if PLACE.search(page):
            (folder / path).write_text(PLACE.sub(fill, page))
    print(f"written: {folder}; to publish it, copy its files into benches/")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path, help="the output of a run: target/bench/RESULTS.md")
    path = parser.parse_args().run
    try:
        write_page(path.read_text(), path.with_name("page"))
    except (OSError, ValueError) as error:
        sys.exit(f"page.py: {path}: {error}")
