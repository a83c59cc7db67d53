"""Selects the figures of the README's two tables from the measured results."""

from tables import Cell, Figure, Result, Table, figure

# The table of each race, and a part of its row's label.
RACES = {"gsm8k_race": "GRPO", "trl_race_sft": "SFT"}


def accuracy(table: Table, label: str, column: str) -> Figure:
    return figure("{:.1f} %", table.value(label, column))


def learning(results: dict[str, Result]) -> Table:
    words = results["word_problems"].table
    countdown = results["learning"].table
    plain_grpo = max(countdown.value("`countdown`", column) for column in ("GRPO", "GRPO, lower rate"))
    sums = results["long_sums"].table

    rows: list[list[Cell]] = [
        [
            "[Math word problems](docs/benchmarks.md#word-problems), 360M",
            accuracy(words, "base model", "Mean (%)"),
            accuracy(words, "correctness", "Mean (%)"),
            f"Rewarding only the format gives {accuracy(words, 'format', 'Mean (%)')}",
        ],
        [
            "[Countdown](bench/results/training.md#the-learning-benchmark), 135M, with exploration",
            accuracy(countdown, "`countdown`", "Before"),
            accuracy(countdown, "`countdown`", "Exploration"),
            f"Plain GRPO reaches {plain_grpo:.1f} %",
        ],
        [
            "[Long sums](bench/results/training.md#long-sums-from-sft-to-grpo), 135M, after SFT",
            accuracy(sums, "mean", "After SFT"),
            accuracy(sums, "mean", "After GRPO"),
            f"Mostly a format: forcing step-by-step answers gives {accuracy(sums, 'mean', 'After SFT, steps forced')}",
        ],
    ]
    return Table(["Task", "Before GRPO", "After", "About the gain"], rows)


def minutes(race: Figure) -> Figure:
    """Returns the first part of a race's cell, with the precision that its own table has."""
    return figure(race.format.partition(", ")[0], race.values[0])


def speed(results: dict[str, Result]) -> Table:
    rows: list[list[Cell]] = []
    for name, label in RACES.items():
        table = results[name].table
        task = f"{table.row(label)['Task']}, on {results[name].provenance.machine()}"
        times = [minutes(table.figure(label, program)) for program in ("Tina", "TRL")]
        rows.append([task, *times, figure("{:.1f}x", table.value(label, "Speedup"))])
    return Table(["Task", "Tina", "TRL", "Speedup"], rows)


SUMMARIES = {"learning": learning, "speed": speed}
