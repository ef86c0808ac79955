"""Writes tables.md, ranges.md and performance.svg from the results of scripts/bench.

usage: page.py LAYOUT RESULTS DIRECTORY, where LAYOUT is the output of page_layout, and RESULTS that of --json.
"""

import json
import math
import sys
from collections.abc import Callable
from html import escape
from pathlib import Path
from typing import Any

Comparison = dict[str, Any]
# The comparisons by row and column. One that has no result is empty.
Table = dict[str, dict[str, Comparison]]

UNITS = {"us": " µs", "requests/core-s": "", "Gbit/core-s": " Gbit", "Gbit/s": " Gbit/s", "%": " %"}
COLORS = {"better": "#1f6fb5", "worse": "#c8501e", "no clear difference": "#9aa0a6"}
CHARTED_TABLES = ("Forwarding,", "Relaying,")
WIDTH, LABEL_WIDTH, COLUMN_WIDTH, ROW_HEIGHT = 960, 180, 128, 24
# A bar grows by this many pixels for each factor of two, up to a factor of 16.
DOUBLING_WIDTH, MAX_DOUBLINGS = 15, 4


def load_tables(layout: list[dict[str, str]], comparisons: list[Comparison]) -> dict[str, Table]:
    """Returns the tables that have any result."""
    results = {comparison["name"]: comparison for comparison in comparisons if comparison["ratio"]}
    measured = {cell["table"] for cell in layout if cell["name"] in results}

    tables: dict[str, Table] = {}
    for cell in layout:
        if cell["table"] in measured:
            row = tables.setdefault(cell["table"], {}).setdefault(cell["row"], {})
            row[cell["column"]] = results.get(cell["name"], {})
    return tables


def columns_of(table: Table) -> list[str]:
    return list(next(iter(table.values())))


def format_median(cell: Comparison) -> str:
    if not cell:
        return "not measured"

    rounded = float(f"{cell['subject']['median']:.3g}")
    value = f"{rounded:,.12g}{UNITS.get(cell['unit'], '/s')}"
    if cell["unit"] == "%":
        return value
    return f"{value}<br>**{cell['ratio']:.2f}**"


def format_range(cell: Comparison) -> str:
    return f"{cell['min']:.2f} to {cell['max']:.2f}" if cell else "not measured"


def format_table(title: str, table: Table, format_cell: Callable[[Comparison], str]) -> str:
    columns = columns_of(table)
    lines = [f"## {title}", "", f"| | {' | '.join(columns)} |", "|---|" + "---:|" * len(columns)]
    for label, row in table.items():
        lines.append(f"| {label} | {' | '.join(map(format_cell, row.values()))} |")
    return "\n".join(lines) + "\n\n"


def draw_text(x: float, y: float, text: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x}" y="{y + 4}" text-anchor="{anchor}" font-weight="{weight}">{escape(text)}</text>'


def draw_bar(x: float, y: float, length: float, verdict: str) -> str:
    return f'<path d="M{x} {y}h{length:.1f}" stroke="{COLORS[verdict]}" stroke-width="14"/>'


def bar_length(cell: Comparison, key: str) -> float:
    """Returns a length that is positive if the subject is better."""
    doublings = math.log2(cell[key]) * (-1 if cell["unit"] == "us" else 1)
    return DOUBLING_WIDTH * max(-MAX_DOUBLINGS, min(MAX_DOUBLINGS, doublings))


def draw_cell(x: float, y: float, cell: Comparison) -> list[str]:
    if not cell:
        return []

    length = bar_length(cell, "ratio")
    worst, best = sorted(bar_length(cell, key) for key in ("min", "max"))
    verdict = "better" if worst > 0 else "worse" if best < 0 else "no clear difference"
    offset, anchor = (-5, "end") if length > 0 else (5, "start")
    return [
        draw_bar(x, y, length, verdict),
        f'<path d="M{x} {y - ROW_HEIGHT / 2}v{ROW_HEIGHT}" stroke="#222"/>',
        draw_text(x + offset, y, f"{cell['ratio']:.2f}", anchor),
    ]


def draw_table(top: int, title: str, table: Table) -> list[str]:
    centers = {column: LABEL_WIDTH + (index + 0.5) * COLUMN_WIDTH for index, column in enumerate(columns_of(table))}
    shapes = [draw_text(12, top, title, weight="bold")]
    shapes += [draw_text(x, top + ROW_HEIGHT, column, "middle") for column, x in centers.items()]

    for index, (label, row) in enumerate(table.items()):
        y = top + (index + 2) * ROW_HEIGHT
        if index % 2 == 0:
            shapes.append(f'<path d="M6 {y}H{WIDTH - 6}" stroke="#f3f4f6" stroke-width="{ROW_HEIGHT}"/>')
        shapes.append(draw_text(12, y, label))
        for column, cell in row.items():
            shapes += draw_cell(centers[column], y, cell)
    return shapes


def draw_chart(tables: dict[str, Table]) -> str:
    shapes = []
    y = ROW_HEIGHT
    for title, table in tables.items():
        if title.startswith(CHARTED_TABLES):
            shapes += draw_table(y, title, table)
            y += (len(table) + 3) * ROW_HEIGHT

    for index, verdict in enumerate(COLORS):
        x = 12 + index * 80
        shapes += [draw_bar(x, y, 14, verdict), draw_text(x + 20, y, verdict)]
    note = "Bars to the right are better. The scale is logarithmic, and ends at a factor of 16."
    shapes.append(draw_text(WIDTH - 12, y, note, "end"))

    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + ROW_HEIGHT}" font-family="sans-serif"'
        ' font-size="13" fill="#222">\n<rect width="100%" height="100%" fill="#fff"/>\n'
        + "\n".join(shapes)
        + "\n</svg>\n"
    )


def main() -> None:
    layout, results = (json.loads(Path(name).read_text()) for name in sys.argv[1:3])
    tables = load_tables(layout, results["comparisons"])

    method = "{machine[fingerprint]}; {runs_each} rounds of {seconds_each} s; commit {commit}\n".format_map(results)
    for name, format_cell in (("tables.md", format_median), ("ranges.md", format_range)):
        text = "".join(format_table(title, table, format_cell) for title, table in tables.items())
        Path(sys.argv[3], name).write_text(text + method, encoding="utf-8")
    Path(sys.argv[3], "performance.svg").write_text(draw_chart(tables), encoding="utf-8")


if __name__ == "__main__":
    main()
