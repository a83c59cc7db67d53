"""Draws accuracy or another value by training step as an SVG file."""

from dataclasses import dataclass
from html import escape
from pathlib import Path

WIDTH, HEIGHT = 640, 300
LEFT, RIGHT, TOP, BOTTOM = 55, 570, 30, 255
COLOURS = ["#1f77b4", "#d95f02", "#1b9e77"]


@dataclass
class Series:
    name: str
    points: list[tuple[int, float]]


def text(x: float, y: float, words: str, anchor: str = "start", colour: str = "#333") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{escape(words)}</text>'


def line(points: list[tuple[float, float]], colour: str, attributes: str = "") -> str:
    coordinates = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
    return f'<polyline points="{coordinates}" fill="none" stroke="{colour}" {attributes}/>'


def write_chart(
    path: Path,
    title: str,
    series: list[Series],
    top: float = 1.0,
    boundary: tuple[int, str, str] | None = None,
    reference: tuple[float, str] | None = None,
    tick_format: str = ".0%",
) -> None:
    """`boundary` is the step between two stages, with their names. `reference` is an accuracy to compare with."""
    steps = sorted({step for one in series for step, _ in one.points})

    def x(step: int) -> float:
        return LEFT + (RIGHT - LEFT) * (step - steps[0]) / (steps[-1] - steps[0])

    def y(accuracy: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * accuracy / top

    parts = [f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>', text(10, 16, title)]
    for share in (top * quarter / 4 for quarter in range(5)):
        parts += [
            line([(LEFT, y(share)), (RIGHT, y(share))], "#ddd"),
            text(LEFT - 6, y(share) + 4, format(share, tick_format), "end"),
        ]
    parts += [text(x(step), BOTTOM + 18, str(step), "middle") for step in steps]
    parts.append(text((LEFT + RIGHT) / 2, HEIGHT - 8, "step", "middle"))
    if boundary:
        border = x(boundary[0])
        parts.append(line([(border, TOP), (border, BOTTOM)], "#999"))
        parts += [text(border - 6, BOTTOM - 8, boundary[1], "end"), text(border + 6, BOTTOM - 8, boundary[2])]
    if reference:
        level = y(reference[0])
        parts.append(line([(LEFT, level), (RIGHT, level)], "#555", 'stroke-dasharray="5 4"'))
        parts.append(text(LEFT + 4, level - 5, reference[1]))
    for index, (one, colour) in enumerate(zip(series, COLOURS[: len(series)], strict=True)):
        parts.append(line([(x(step), y(accuracy)) for step, accuracy in one.points], colour, 'stroke-width="2"'))
        parts.append(text(RIGHT + 8, TOP + 30 + 18 * index, one.name, colour=colour))
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif" font-size="13">'
    path.write_text("\n".join([head, *parts, "</svg>\n"]), encoding="utf-8")
