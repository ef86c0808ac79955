"""Prints the SVG of scripts/picture.

Arguments: the folder with both runs, Holdfast's detection timeout in ms, and keepalived's interval in s.
"""

import json
import pathlib
import sys
from collections import Counter

WORK, DETECTION_MS, ADVERT_S = pathlib.Path(sys.argv[1]), sys.argv[2], sys.argv[3]
FROM_S, TO_S, BIN_S = -2, 3, 0.1
BINS = range(round(FROM_S / BIN_S), round(TO_S / BIN_S))
LEFT, RIGHT, PANEL_HEIGHT = 70, 740, 80
BLUE, PALE, RED, GREY = "#1f6fb5", "#f6d5c8", "#b3261e", "#555555"


def load(side):
    """A run, with the answers per second of each bin in place of their times. Bin 0 begins at the kill."""
    run = json.loads((WORK / f"{side}.json").read_text())
    killed = float((WORK / f"{side}.killed").read_text())
    if not run["original"] or any(at < killed for at in run["reconnected"]):
        sys.exit(f"{side} failed before the kill; try again on an idle machine")
    for key in "original", "reconnected":
        counts = Counter((at - killed) // BIN_S for at in run[key])
        run[key] = [counts[number] / BIN_S for number in BINS]
    run["total"] = [sum(rates) for rates in zip(run["original"], run["reconnected"])]
    return run


def x_of(seconds):
    return round(LEFT + (seconds - FROM_S) / (TO_S - FROM_S) * (RIGHT - LEFT))


def text(x, y, words, anchor="middle", colour=GREY, bold=False):
    font = 'font-size="16" font-weight="bold"' if bold else 'font-size="12"'
    print(f'<text x="{x}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}" {font}>{words}</text>')


def panel(title, run, base, scale):
    for key, colour in ("total", PALE), ("original", BLUE):
        steps = (f"V{base - rate * scale:.0f}H{x_of((number + 1) * BIN_S)}" for number, rate in zip(BINS, run[key]))
        print(f'<path d="M{LEFT} {base}{"".join(steps)}V{base}Z" fill="{colour}"/>')
    print(f'<path d="M{LEFT} {base}H{RIGHT}" stroke="{GREY}"/>')
    lost, top, rate = run["lost"], base - PANEL_HEIGHT - 6, run["clients"] / run["interval_s"]
    text(LEFT, top, title, "start", "black", bold=True)
    text(RIGHT, top, f"{lost} of {run['clients']} connections lost", "end", RED if lost else BLUE, bold=True)
    text(LEFT - 6, base - rate * scale + 4, f"{rate:,.0f}/s", "end")
    text(LEFT - 6, base + 4, "0", "end")
    middle = base - rate * scale / 2 + 4
    text(x_of(-1), middle, "responses to clients", colour="white")
    if any(run["reconnected"]):
        text(x_of(1.8), middle, "on new connections, after an error", colour=RED)
    elif not lost:
        text(x_of(1.8), middle, "on the same connections", colour="white")


def main():
    ours, theirs = load("holdfast"), load("haproxy")
    scale = PANEL_HEIGHT / max(ours["total"] + theirs["total"])
    print('<svg xmlns="http://www.w3.org/2000/svg" width="760" height="320" viewBox="0 0 760 320" font-family="sans-serif">')
    print('<rect width="760" height="320" fill="white"/>')
    panel("Holdfast", ours, 128, scale)
    panel("HAProxy + keepalived", theirs, 248, scale)
    print(f'<path d="M{x_of(0)} 24V252" stroke="black" stroke-dasharray="4 3"/>')
    text(x_of(0), 18, "active node killed", colour="black")
    for second in range(FROM_S, TO_S + 1):
        text(x_of(second), 266, f"{second} s")
    clients = f"{ours['clients']} Redis clients each send a request every {ours['interval_s'] * 1000:.0f} ms"
    text(LEFT, 292, f"{clients} and reconnect immediately after an error.", "start")
    timers = f"detection timeout {DETECTION_MS} ms, VRRP advertisements every {float(ADVERT_S) * 1000:.0f} ms"
    text(LEFT, 309, f"Single run. Pauses depend on timers: {timers}.", "start")
    print("</svg>")


main()
