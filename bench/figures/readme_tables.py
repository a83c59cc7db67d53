"""Selects the rows of the README's two tables from the measured results."""

from tables import Result, Table

# The table of each race, and a part of its row's label.
RACES = {"gsm8k_race": "with a KL penalty", "trl_race": "GRPO", "trl_race_sft": "SFT"}


def leading_number(cell: str) -> float:
    return float(cell.split()[0])


def percent(cell: str) -> str:
    return f"{leading_number(cell):.1f} %"


def learning(results: dict[str, Result]) -> Table:
    baselines = results["token_limit"].table
    countdown = results["learning"].table.row("`countdown`")
    plain_grpo = max(countdown["GRPO"], countdown["GRPO, lower rate"], key=leading_number)
    asdiv = results["ablations"].table
    sums = results["long_sums"].table.row("mean")

    rows = [
        [
            "[Countdown](docs/results.md#the-learning-benchmark), with exploration",
            "135M",
            percent(countdown["Before"]),
            percent(countdown["Exploration"]),
            f"Plain GRPO reaches {percent(plain_grpo)}",
        ],
        [
            "[Math word problems](docs/paper.md#what-the-gain-is-made-of) (ASDiv)",
            "360M",
            percent(baselines.row("ASDiv")["Accuracy (%)"]),
            percent(asdiv.row("correctness reward")["Mean"]),
            f"Rewarding only the format gives {percent(asdiv.row('format reward')['Mean'])}",
        ],
        [
            "[Long sums](docs/results.md#long-sums-from-sft-to-grpo), after SFT",
            "135M",
            percent(sums["After SFT"]),
            percent(sums["After GRPO"]),
            f"Mostly a format: forcing step-by-step answers gives {percent(sums['After SFT, steps forced'])}",
        ],
        [
            "[Addition](docs/results.md#the-quickstart) (the quickstart)",
            "135M",
            f"{percent(baselines.row('addition')['Accuracy (%)'])} untruncated",
            percent(results["quickstart"].table.row("(default)")["After (%)"]),
            "Largely a format: the model learns to stop after the sum",
        ],
    ]
    return Table(["Task", "Model", "Before GRPO", "After", "About the gain"], rows)


def speed(results: dict[str, Result]) -> Table:
    rows = []
    for name, label in RACES.items():
        race = results[name].table.row(label)
        minutes = [race[program].partition(",")[0] for program in ("Tina", "TRL")]
        rows.append([race["Task"], *minutes, f"{race['Speedup']}x", results[name].provenance.machine()])
    return Table(["Task", "Tina", "TRL", "Speedup", "Hardware"], rows)


SUMMARIES = {"learning": learning, "speed": speed}
