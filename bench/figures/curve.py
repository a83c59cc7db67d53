"""Draws accuracy or another value by training step as SVG."""

from dataclasses import dataclass
from html import escape

WIDTH, HEIGHT = 640, 300
LEFT, RIGHT, TOP, BOTTOM = 55, 615, 40, 255
COLOURS = ["#1f77b4", "#d95f02", "#1b9e77"]


@dataclass
class Series:
    # Series with the same name share a colour and an entry of the legend.
    name: str
    steps: list[int]
    values: list[float]


@dataclass
class Chart:
    # The chart is drawn into docs/page/NAME.svg.
    name: str
    title: str
    series: list[Series]
    top: float = 1.0
    tick_format: str = ".0%"
    last_sft_step: int | None = None

    def steps(self) -> list[int]:
        return sorted({step for series in self.series for step in series.steps})

    def x(self, step: int) -> float:
        steps = self.steps()
        return LEFT + (RIGHT - LEFT) * (step - steps[0]) / (steps[-1] - steps[0])

    def y(self, value: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * value / self.top


def text(x: float, y: float, words: str, anchor: str = "start", colour: str = "#333") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{escape(words)}</text>'


def line(points: list[tuple[float, float]], colour: str, width: int = 1) -> str:
    coordinates = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
    return f'<polyline points="{coordinates}" fill="none" stroke="{colour}" stroke-width="{width}"/>'


def axes(chart: Chart) -> list[str]:
    parts = []
    for quarter in range(5):
        value = chart.top * quarter / 4
        y = chart.y(value)
        parts += [line([(LEFT, y), (RIGHT, y)], "#ddd"), text(LEFT - 6, y + 4, format(value, chart.tick_format), "end")]

    parts += [text(chart.x(step), BOTTOM + 18, str(step), "middle") for step in chart.steps()]
    parts.append(text((LEFT + RIGHT) / 2, HEIGHT - 8, "step", "middle"))

    if chart.last_sft_step is not None:
        x = chart.x(chart.last_sft_step)
        parts.append(line([(x, TOP), (x, BOTTOM)], "#999"))
        parts += [text(x - 6, BOTTOM - 8, "SFT", "end"), text(x + 6, BOTTOM - 8, "GRPO")]
    return parts


def svg(chart: Chart) -> str:
    size = f'width="{WIDTH}" height="{HEIGHT}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">',
        f'<rect {size} fill="white"/>',
        text(10, 20, chart.title),
        *axes(chart),
    ]

    names = list(dict.fromkeys(series.name for series in chart.series))
    for series in chart.series:
        points = [(chart.x(step), chart.y(value)) for step, value in zip(series.steps, series.values, strict=True)]
        parts.append(line(points, COLOURS[names.index(series.name)], width=2))
    for index, name in enumerate(names):
        parts.append(text(LEFT + 10, TOP + 22 + 18 * index, name, colour=COLOURS[index]))
    return "\n".join([*parts, "</svg>\n"])
