"""Draws the benchmark ``overload`` from ``results.md``."""

from itertools import groupby
from math import ceil

from figures import read

COLOURS = ("#1d4ed8", "#c2410c")


def render():
    def x(offered):
        return round(70 + 540 * offered / (3 * top))

    def y(acknowledged):
        return round(270 - 250 * acknowledged / (1.25 * top))

    measured = read()["overload"].lines
    lines = [line for line in measured if line.what != "capacity"]
    percent = {line.who: line.bounds[0] / 100 for line in measured if line.what == "capacity"}
    top = 200 * ceil(max(percent.values()) / 2)
    parts = [
        "<title>Acknowledged against offered load</title>",
        '<rect width="640" height="325" rx="8" fill="#ffffff"/>',
        f'<text x="{x(1.5 * top)}" y="313">offered, calls per second</text>',
        f'<text transform="translate(22 {y(0.6 * top)}) rotate(-90)">acknowledged, calls per second</text>',
        *(f'<text x="{x(value)}" y="290">{value}</text>' for value in range(0, 3 * top + 1, top // 2)),
    ]
    for value in range(0, top * 5 // 4 + 1, top // 4):
        parts.append(f'<path d="M{x(0)} {y(value)}H{x(3 * top)}" stroke="#d1d5db"/>')
        parts.append(f'<text x="62" y="{y(value) + 5}" text-anchor="end">{value}</text>')
    for number, (who, rows) in enumerate(groupby(lines, lambda line: line.who)):
        colour = COLOURS[number]
        stroke = f'stroke="{colour}" stroke-width="2" stroke-dasharray="6 {4 * number}" fill="none"'
        points = [(x(int(row.what.split()[0]) * percent[who]), y(float(row.median) * percent[who])) for row in rows]
        parts.append(f'<path d="M{x(0)} {y(0)}{"".join(f"L{a} {b}" for a, b in points)}" {stroke}/>')
        parts += [f'<circle cx="{a}" cy="{b}" r="4" fill="{colour}"/>' for a, b in points]
        parts.append(f'<path d="M420 {235 + 20 * number}h36" {stroke}/>')
        parts.append(f'<text x="465" y="{240 + 20 * number}" text-anchor="start">{who}</text>')
    head = (
        '<svg xmlns="http://www.w3.org/2000/svg" width="640" height="325" viewBox="0 0 640 325"'
        ' font-family="sans-serif" font-size="14" text-anchor="middle" role="img">'
    )
    return "\n  ".join([head, *parts]) + "\n</svg>\n"
