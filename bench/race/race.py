#!/usr/bin/env python3
"""Trains by a config with Tina and then with TRL, and prints how many minutes each takes to an accuracy.

    bench/race/race.py deploy/quickstart.toml --goal 0.9 --python VENV/bin/python

Both train the same adapter on the same problems in the same order, with the same rewards, batch and learning rate.
Minutes are those of sampling and learning; loading and evaluations don't count. The last line is a row of a table: the
config, the goal, the minutes of Tina and of TRL, and their ratio, each as the mean over all seeds and its range.
"""

import argparse
import json
import os
import subprocess
from pathlib import Path
from statistics import mean

# Minutes and accuracy. A run without evaluations has one point, without an accuracy.
Curve = list[tuple[float, float | None]]

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawTextHelpFormatter
)
parser.add_argument("config", help="config of a run that trains a model of the Hub")
parser.add_argument("--goal", type=float, help="accuracy, such as 0.9; unset: all steps count")
parser.add_argument("--python", required=True, help="Python with bench/peers/requirements.txt")
parser.add_argument("--tina", default="target/release/tina", help="the program")
parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
parser.add_argument("--every", type=int, default=1, help="steps from one evaluation to the next")
parser.add_argument("--out", type=Path, default=Path("runs/race"), help="folder for the runs")
parser.add_argument("--set", action="append", default=[], help="a key of the config: KEY=VALUE")
parser.add_argument("--preload", help="tcmalloc, which makes torch faster (LD_PRELOAD)")
parser.add_argument("--passes", type=int, default=1, help="passes of a step of TRL, for its memory")
parser.add_argument("--trl", default="{}", help="more arguments of TRL's config, as JSON")
args = parser.parse_args()


def train(seed: int, name: str, *last: str) -> Path:
    """Trains with Tina, and returns the run's folder."""
    keys = [f"run.seed={seed}", f"run.name={name}", f"run.dir={args.out}", *args.set, *last]
    sets = [part for key in keys for part in ("--set", key)]
    command = [args.tina, "up", args.config, "--overwrite", *sets]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return args.out / name


def initial_adapter(seed: int) -> Path:
    """The adapter of a seed, after a step that is too small to change it."""
    tiny = ("run.steps=1", "sft.steps=0", "learner.lr=1e-20", "eval.every=0")
    smallest = ("algorithm.prompts_per_step=1", "algorithm.completions_per_prompt=2")
    return train(seed, "initial", *tiny, *smallest) / "adapters/000001"


def with_tina(seed: int) -> tuple[Path, Curve]:
    """The run's folder and its curve."""
    run = train(seed, f"{Path(args.config).stem}-{seed}", f"eval.every={args.every}")
    report = subprocess.run(
        [args.tina, "run", "report", run, "--json"], check=True, capture_output=True
    )
    found = json.loads(report.stdout)
    ends = {0: 0.0}
    for step in found["steps"]:
        ends[step["step"]] = ends[step["step"] - 1] + step["seconds_total"] / 60
    if not found["evals"]:
        return run, [(max(ends.values()), None)]
    return run, [(ends[one["step"]], one["accuracy"]) for one in found["evals"]]


def with_trl(run: Path, adapter: Path) -> Curve:
    """The curve of the same run with TRL, up to the goal."""
    script = Path(__file__).with_name("train_trl.py")
    command = [args.python, script, run, adapter, "--tina", args.tina]
    command += ["--every", str(args.every), "--passes", str(args.passes), "--options", args.trl]
    command += ["--goal", str(args.goal)] if args.goal else []
    environment = os.environ | ({"LD_PRELOAD": args.preload} if args.preload else {})
    done = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment)
    print(*(line for line in done.stdout.splitlines() if line.startswith("TRL computes in")))
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith('{"step"')]
    return [(line["minutes"], line["accuracy"]) for line in lines]


def until_goal(curve: Curve, name: str) -> float:
    """Minutes until the first evaluation that reaches the goal, or of all steps if there is none."""
    if args.goal is None:
        return curve[-1][0]
    reached = [minutes for minutes, accuracy in curve if (accuracy or 0) >= args.goal]
    if not reached:
        raise SystemExit(f"{name} hasn't reached {args.goal:.0%}")
    return reached[0]


def point(minutes: float, accuracy: float | None) -> str:
    """One point of a curve, as text."""
    return f"{minutes:.2f} min" if accuracy is None else f"{minutes:.2f} min {accuracy:.0%}"


def spread(values: list[float], digits: int) -> str:
    """The mean and the range."""
    low, middle, high = (f"{x:.{digits}f}" for x in (min(values), mean(values), max(values)))
    return f"{middle} ({low} to {high})"


minutes: dict[str, list[float]] = {"Tina": [], "TRL": []}
for seed in args.seeds:
    folder, tina = with_tina(seed)
    curves = {"Tina": tina, "TRL": with_trl(folder, initial_adapter(seed))}
    for program, curve in curves.items():
        points = ", ".join(point(end, accuracy) for end, accuracy in curve)
        print(f"seed {seed}, {program}: {points}", flush=True)
    for program, curve in curves.items():
        minutes[program].append(until_goal(curve, program))
ratios = [trl / tina for tina, trl in zip(minutes["Tina"], minutes["TRL"], strict=True)]
cells = [Path(args.config).stem, f"{args.goal:.0%}" if args.goal else "all steps"]
cells += [spread(minutes["Tina"], 2), spread(minutes["TRL"], 2), spread(ratios, 1)]
print(f"| {' | '.join(cells)} |")
