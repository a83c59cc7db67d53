#!/usr/bin/env python3
"""Rewrites the README's tables from the measured tables of the docs. It measures nothing.

Each table is between `<!-- generated: NAME -->` and `<!-- end -->`.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from experiments import ROOT

# The start of a row's label, and its table.
RACES = [
    ("GRPO on GSM8K, 360M, with a", "gsm8k_race"),
    ("GRPO", "trl_race"),
    ("SFT", "trl_race_sft"),
]
NUMBER = re.compile(r"[+-]?\d+(?:\.\d+)?")


@dataclass
class MeasuredTable:
    name: str
    rows: list[dict[str, str]]
    machine: str

    def row(self, label: str) -> dict[str, str]:
        """Returns the only row whose first cell starts with `label`."""
        found = [row for row in self.rows if first_cell(row).startswith(label)]
        if len(found) != 1:
            raise ValueError(f"the table {self.name} has {len(found)} rows for {label!r}; update readme.py")
        return found[0]

    def seed_rows(self) -> list[dict[str, str]]:
        return [row for row in self.rows if row["Seed"] != "mean"]


def first_cell(row: dict[str, str]) -> str:
    return next(iter(row.values()))


def block_span(text: str, mark: str) -> tuple[int, int]:
    """Returns the start and end of what is between `<!-- MARK -->` and its `<!-- end -->`."""
    # A block can't contain a comment, so a missing end mark doesn't swallow the text up to the next block's.
    block = re.search(rf"<!-- {re.escape(mark)} -->((?:(?!<!--).)*)<!-- end -->", text, re.DOTALL)
    if block is None:
        raise ValueError(f"there is no block from <!-- {mark} --> to <!-- end -->; restore its marks")
    return block.span(1)


def read_table(page: Path, name: str) -> MeasuredTable:
    text = page.read_text("utf-8")
    start, end = block_span(text, f"measured: {name}")
    block = text[start:end]
    lines = [line for line in block.splitlines() if line.startswith("|")]
    caption = re.search(r"^Measured on (.+) by `", block, re.MULTILINE)
    if caption is None or len(lines) < 3:
        raise ValueError(f"{page.name} has no measurement of {name}; run bench/figures/measure.py {name}")
    head, _, *body = [[cell.strip() for cell in line[1:-1].split("|")] for line in lines]
    rows = [dict(zip(head, cells, strict=True)) for cells in body]
    machine = re.sub(r"\((R|TM)\)| Processor| @ .*", "", caption[1])
    return MeasuredTable(name, rows, machine)


def minutes_of_run(page: Path, config: str) -> float:
    """Returns the minutes in the comment of a page's `tina up CONFIG`, for tables that have no column of times."""
    comment = re.search(rf"^tina up {re.escape(config)} +#.*?([\d.]+) minutes", page.read_text("utf-8"), re.MULTILINE)
    if comment is None:
        raise ValueError(f"{page.name} doesn't give the minutes of `tina up {config}`; add them as a comment")
    return float(comment[1])


def numbers(cell: str) -> list[float]:
    return [float(text) for text in NUMBER.findall(cell)]


def percent(cell: str) -> str:
    return f"{numbers(cell)[0]:.1f} %"


def duration(minutes: float) -> str:
    if minutes < 10:
        return f"{minutes:.1f} min"
    return f"{minutes:.0f} min"


def seed_count(row: dict[str, str]) -> str:
    return str(len(numbers(row["By seed (%)"])))


def long_sums_row(docs: Path) -> list[str]:
    table = read_table(docs / "results.md", "long_sums")
    mean = table.row("mean")
    minutes = [float(row["Minutes"]) for row in table.seed_rows()]
    return [
        "[Long sums](docs/results.md#long-sums-from-sft-to-grpo), after SFT",
        "135M",
        percent(mean["After SFT"]),
        percent(mean["After GRPO"]),
        str(len(minutes)),
        f"{duration(sum(minutes) / len(minutes))} with SFT",
        table.machine,
    ]


def exploration_row(docs: Path, task: str, title: str) -> list[str]:
    table = read_table(docs / "results.md", "learning")
    row = table.row(f"`{task}`")
    return [
        f"[{title}](docs/results.md#the-learning-benchmark), with [exploration](docs/algorithms.md#exploration)",
        "135M",
        percent(row["Before"]),
        percent(row["Exploration"]),
        str(len(numbers(row["Exploration"])[1:])),
        duration(numbers(row["Minutes"])[-1]),
        table.machine,
    ]


def base_accuracy(docs: Path, task: str) -> str:
    """Returns the base model's accuracy with room to finish, which a run's own token limit would understate."""
    return percent(read_table(docs / "results.md", "token_limit").row(task)["Accuracy (%)"])


def quickstart_row(docs: Path) -> list[str]:
    table = read_table(docs / "results.md", "quickstart")
    row = table.row("AdamW, betas 0.9 and 0.999")
    return [
        "[Addition](docs/results.md#the-quickstart) (the quickstart)",
        "135M",
        base_accuracy(docs, "addition"),
        percent(row["After (%)"]),
        seed_count(row),
        duration(float(row["Training (s)"]) / 60),
        table.machine,
    ]


def word_problems_row(docs: Path) -> list[str]:
    table = read_table(docs / "results.md", "word_problems")
    row = table.row("ASDiv")
    return [
        "[Math word problems](docs/results.md#grpo-on-math-word-problems) (ASDiv)",
        "360M",
        base_accuracy(docs, "ASDiv, 100 steps"),
        percent(row["After (%)"]),
        "1",
        duration(float(row["Minutes"])),
        table.machine,
    ]


def accuracy_after(accuracy: str, gain: str) -> str:
    """Formats an accuracy, and says if the 95 % interval of its gain includes zero."""
    _, low, high = numbers(gain)
    if low <= 0 <= high:
        return f"{percent(accuracy)}, within noise"
    return percent(accuracy)


def gsm8k_360m_row(docs: Path) -> list[str]:
    table = read_table(docs / "paper.md", "gsm8k_360m")
    row = table.row("after GRPO")
    return [
        "[GSM8K](docs/paper.md#gsm8k-with-the-360m-model), after SFT",
        "360M",
        percent(table.row("after SFT")["Accuracy"]),
        accuracy_after(row["Accuracy"], row["Gain over SFT"]),
        "1",
        f"{row['Hours']} h with SFT",
        table.machine,
    ]


def gsm8k_sft_sentence(docs: Path) -> str:
    table = read_table(docs / "paper.md", "gsm8k_360m")
    row = table.row("after SFT")
    before, after = percent(table.row("base")["Accuracy"]), percent(row["Accuracy"])
    return f"On GSM8K, SFT takes the 360M model from {before} to {after}, for {row['Cost']}."


def svamp_sentence(docs: Path) -> str:
    table = read_table(docs / "paper.md", "svamp")
    base, sft, grpo = (percent(table.row(label)["Accuracy"]) for label in ("base", "after SFT", "after GRPO"))
    link = "[SVAMP](docs/paper.md#word-problems-from-another-source)"
    return f"That run's accuracy on {link} changes from {base} to {sft} with SFT, and to {grpo} with GRPO."


def gsm8k_row(docs: Path) -> list[str]:
    page = docs / "paper.md"
    table = read_table(page, "gsm8k")
    # At the training's own token limit, shorter answers look like a gain.
    row = max(table.rows, key=lambda row: int(row["Token limit"]))
    return [
        "[GSM8K](docs/paper.md#gsm8k-with-the-17b-model)",
        "1.7B",
        percent(row["Before"]),
        accuracy_after(row["After"], row["Gain"]),
        "1",
        duration(minutes_of_run(page, "examples/gsm8k.toml")),
        table.machine,
    ]


def letters_row(docs: Path) -> list[str]:
    page = docs / "paper.md"
    table = read_table(page, "letters")
    mean = table.row("mean")
    gains = [numbers(row["GRPO's gain"])[0] for row in table.seed_rows()]
    after = percent(mean["Then GRPO"])
    worse = sum(gain < 0 for gain in gains)
    if worse > 0:
        after += f", worse with {worse} of the seeds"
    minutes = sum(minutes_of_run(page, f"examples/count_letters/{stage}.toml") for stage in ("sft", "grpo"))
    return [
        "[Counting letters](docs/paper.md#counting-letters), after SFT",
        "135M",
        percent(mean["After SFT"]),
        after,
        str(len(gains)),
        f"{duration(minutes)} with SFT",
        table.machine,
    ]


def markdown_table(head: list[str], rows: list[list[str]]) -> str:
    """Formats a table whose first and last columns have text, and whose other columns have numbers."""
    lines = [f"| {' | '.join(cells)} |" for cells in [head, *rows]]
    lines.insert(1, "|---|" + "--:|" * (len(head) - 2) + "---|")
    return "\n".join(lines)


def grpo_block(docs: Path) -> str:
    head = ["Task", "Model", "Before GRPO", "After", "Seeds", "Time", "Hardware"]
    rows = [
        long_sums_row(docs),
        exploration_row(docs, "countdown", "Countdown"),
        quickstart_row(docs),
        word_problems_row(docs),
        gsm8k_360m_row(docs),
        gsm8k_row(docs),
        letters_row(docs),
        exploration_row(docs, "letters", "Counting letters from one SFT adapter"),
    ]
    further_sft = read_table(docs / "paper.md", "letters").row("mean")["Further SFT instead"]
    control = f"On counting letters, further SFT instead of GRPO reaches {percent(further_sft)}."
    return f"{markdown_table(head, rows)}\n\n{gsm8k_sft_sentence(docs)} {svamp_sentence(docs)} {control}"


def trl_block(docs: Path) -> str:
    rows = []
    for label, name in RACES:
        table = read_table(docs / "performance.md", name)
        row = table.row(label)
        rows.append([row["Task"], row["Tina"], row["TRL"], row["Speedup"], table.machine])
    return markdown_table(["Task", "Tina", "TRL", "Speedup", "Hardware"], rows)


BLOCKS = {"grpo": grpo_block, "trl": trl_block}


def render(root: Path = ROOT) -> str:
    """Returns the README with its tables brought up to date."""
    text = (root / "README.md").read_text("utf-8")
    for name, generate in BLOCKS.items():
        start, end = block_span(text, f"generated: {name}")
        text = f"{text[:start]}\n\n{generate(root / 'docs')}\n\n{text[end:]}"
    return text


def update(root: Path = ROOT) -> None:
    (root / "README.md").write_text(render(root), "utf-8")


if __name__ == "__main__":
    update()
