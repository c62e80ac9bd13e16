"""Draws the benchmark ``overload`` from ``results.md``."""

from itertools import groupby
from math import ceil

from repository.docs.figures import read

COLOURS = ("#1d4ed8", "#c2410c")


def render():
    def x(offered):
        return round(70 + 540 * offered / 300)

    def y(acknowledged):
        return round(270 - 250 * acknowledged / top)

    lines = [line for line in read()["overload"].lines if line.what != "capacity"]
    top = 25 * ceil(max(float(line.median) for line in lines) / 25)
    parts = [
        "<title>Acknowledged against offered load</title>",
        '<rect width="640" height="325" rx="8" fill="#ffffff"/>',
        f'<text x="{x(150)}" y="313">offered, % of the capacity</text>',
        f'<text transform="translate(22 {y(top / 2)}) rotate(-90)">acknowledged, % of the capacity</text>',
        *(f'<text x="{x(value)}" y="290">{value}</text>' for value in range(0, 301, 50)),
    ]
    for value in range(0, top + 1, 25):
        parts.append(f'<path d="M{x(0)} {y(value)}H{x(300)}" stroke="#d1d5db"/>')
        parts.append(f'<text x="62" y="{y(value) + 5}" text-anchor="end">{value}</text>')
    for number, (who, rows) in enumerate(groupby(lines, lambda line: line.who)):
        colour = COLOURS[number]
        stroke = f'stroke="{colour}" stroke-width="2" stroke-dasharray="6 {4 * number}" fill="none"'
        points = [(x(int(row.what.split()[0])), y(float(row.median))) for row in rows]
        parts.append(f'<path d="M{x(0)} {y(0)}{"".join(f"L{a} {b}" for a, b in points)}" {stroke}/>')
        parts += [f'<circle cx="{a}" cy="{b}" r="4" fill="{colour}"/>' for a, b in points]
        parts.append(f'<path d="M420 {235 + 20 * number}h36" {stroke}/>')
        parts.append(f'<text x="465" y="{240 + 20 * number}" text-anchor="start">{who}</text>')
    head = (
        '<svg xmlns="http://www.w3.org/2000/svg" width="640" height="325" viewBox="0 0 640 325"'
        ' font-family="sans-serif" font-size="14" text-anchor="middle" role="img">'
    )
    return "\n  ".join([head, *parts]) + "\n</svg>\n"
