"""Compares ways to teach a fresh adapter in equal CPU time."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import tomllib
from experiments import ASDIV, EXAMPLES, Experiment, read_jsonl, set_options
from learning import PLAIN
from learning_tasks import Settings, make_data, write_splits
from tables import Cell, Table, count, figure, joined, percent, percents

SMALL = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"
LARGE = "hf:HuggingFaceTB/SmolLM2-360M-Instruct"
EXAMPLE = tomllib.loads((EXAMPLES / "countdown/distill.toml").read_text("utf-8"))
BATCH = EXAMPLE["algorithm"]["prompts_per_step"]
# A student gets the teacher's completions divided by this.
SAMPLE_RATIO = 10
# A run of this length, and one of a single step, tell how many steps a method can afford.
PILOT_STEPS = 7
# Evaluations and checkpoints aren't part of a method's cost.
SHARED: Settings = {
    "eval.before": "false",
    "eval.after": "false",
    "learner.checkpoint_every": 1000,
    "run.max_steps_without_signal": 0,
}
# These are the settings that `tina init` writes for a short SFT run.
SFT: Settings = {"sft.min_lr_ratio": 0.02, "sft.warmup_steps": 4, "learner.beta1": 0.7, "learner.beta2": 0.95}


@dataclass
class Task:
    name: str
    # The example that trains the teacher, and its model.
    config: str
    teacher_model: str
    question_field: str
    prepare: Callable[[Experiment, Path], None]
    # Base models need more tokens to finish than the run allows.
    eval_options: tuple[str, ...] = ()


@dataclass
class Pair:
    label: str
    name: str
    task: Task
    student_model: str
    seeds: tuple[int, ...]
    # The keys with which GRPO does best on the student, as far as that is known.
    grpo: Settings


@dataclass
class Run:
    name: str
    completions: int
    cpu_seconds: float


def prepare_asdiv(experiment: Experiment, folder: Path) -> None:
    write_splits(folder, read_jsonl(experiment.data / ASDIV))


COUNTDOWN = Task(
    "countdown", "countdown/train.toml", SMALL, "question", lambda _, folder: make_data("countdown", folder)
)
WORD_PROBLEMS = Task("asdiv", "word_problems.toml", LARGE, "problem", prepare_asdiv, ("--max-tokens", "200"))
PAIRS = [
    Pair("Countdown, 135M to 135M", "countdown", COUNTDOWN, SMALL, (1, 2, 3), {}),
    Pair("Countdown, 135M to 360M", "countdown-360m", COUNTDOWN, LARGE, (1,), {}),
    Pair("ASDiv, 360M to 135M", "asdiv", WORD_PROBLEMS, SMALL, (1,), {"learner.lr": 5e-5}),
]


def cpu_seconds(process: subprocess.Popen[bytes]) -> float:
    """Waits for a command, and returns the CPU time of all its processes."""
    _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise subprocess.CalledProcessError(os.waitstatus_to_exitcode(status), process.args)
    return usage.ru_utime + usage.ru_stime


def measured_once(experiment: Experiment, name: str, work: Callable[[], float]) -> float:
    """Returns the CPU seconds of `work`, which is skipped if an earlier call has finished it."""
    record = experiment.folder / f"{name}.seconds"
    if not record.exists():
        record.write_text(str(work()))
    return float(record.read_text())


def train(experiment: Experiment, task: Task, name: str, settings: Settings) -> Run:
    folder = experiment.folder / task.name
    task.prepare(experiment, folder)
    data: Settings = {
        "run.name": name,
        "data.source": folder / "train.jsonl",
        "data.held_out_source": folder / "test.jsonl",
        "data.held_out": len(read_jsonl(folder / "test.jsonl")),
    }
    options = set_options(SHARED | data | settings)
    command = [str(experiment.tina), "up", str(EXAMPLES / task.config), "--overwrite", *options]

    def work() -> float:
        return cpu_seconds(subprocess.Popen(command, cwd=experiment.folder, stdout=sys.stderr))

    seconds = measured_once(experiment, name, work)
    config = tomllib.loads((experiment.folder / "runs" / name / "config.toml").read_text("utf-8"))
    per_step = config["algorithm"]["prompts_per_step"] * config["algorithm"]["completions_per_prompt"]
    return Run(name, config["run"]["steps"] * per_step, seconds)


def teacher_of(experiment: Experiment, task: Task) -> Run:
    return train(experiment, task, f"{task.name}-teacher", {})


def student_settings(pair: Pair, steps: int, seed: int) -> Settings:
    return {"model.source": pair.student_model, "run.steps": steps, "run.seed": seed}


def distill(experiment: Experiment, pair: Pair, method: str, loss: Settings, seed: int) -> Run:
    """Distils with the settings of examples/countdown/distill.toml, except for the `loss`."""
    teacher = teacher_of(experiment, pair.task)
    steps = teacher.completions // SAMPLE_RATIO // BATCH
    settings: Settings = {
        "teacher.adapter": experiment.adapter(teacher.name),
        "reward.0.weight": 0,
        "sampling.temperature": EXAMPLE["sampling"]["temperature"],
        "algorithm.prompts_per_step": BATCH,
        "algorithm.completions_per_prompt": 1,
    }
    if pair.task.teacher_model != pair.student_model:
        settings["teacher.source"] = pair.task.teacher_model
    settings |= student_settings(pair, steps, seed) | loss
    return train(experiment, pair.task, f"{pair.name}-{method}-{seed}", PLAIN | settings)


def write_samples(experiment: Experiment, task: Task, count: int, seed: int, path: Path) -> float:
    """Returns the CPU seconds of the server."""
    run = experiment.folder / "runs" / teacher_of(experiment, task).name
    command = [experiment.tina, "serve", f"{run}@latest", "--listen", "127.0.0.1:0"]
    server = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        assert server.stdout
        url = server.stdout.readline().split()[0].decode()
        dataset = experiment.folder / task.name / "train.jsonl"
        options = [f"--count={count}", f"--field={task.question_field}", f"--url={url}", f"--seed={seed}"]
        with path.open("w") as out:
            script = str(EXAMPLES / "teacher_samples.py")
            subprocess.run([sys.executable, script, str(run), str(dataset), *options], stdout=out, check=True)
    finally:
        server.send_signal(signal.SIGINT)
    return cpu_seconds(server)


def sft(experiment: Experiment, pair: Pair, steps: int, seed: int) -> Run:
    name = f"{pair.name}-sft-{steps}-{seed}"
    path = experiment.folder / f"{name}.jsonl"
    count = steps * BATCH
    sampling = measured_once(experiment, path.name, lambda: write_samples(experiment, pair.task, count, seed, path))
    settings: Settings = {
        "sft.source": path,
        "sft.steps": steps,
        "algorithm.prompts_per_step": BATCH,
        "learner.warmup_steps": 0,
        "data.deduplicate": "false",
    }
    run = train(experiment, pair.task, name, PLAIN | SFT | settings | student_settings(pair, steps, seed))
    return Run(name, count, sampling + run.cpu_seconds)


def grpo(experiment: Experiment, pair: Pair, steps: int, seed: int) -> Run:
    name = f"{pair.name}-grpo-{steps}-{seed}"
    warmup: Settings = {"learner.warmup_steps": min(2, steps - 1)}
    return train(experiment, pair.task, name, pair.grpo | warmup | student_settings(pair, steps, seed))


def within(
    experiment: Experiment, pair: Pair, method: Callable[[Experiment, Pair, int, int], Run], seconds: float
) -> list[Run]:
    """Runs a method for as many steps as take about that much CPU time."""
    first, pilot = (method(experiment, pair, steps, pair.seeds[0]).cpu_seconds for steps in (1, PILOT_STEPS))
    step_seconds = (pilot - first) / (PILOT_STEPS - 1)
    steps = 1 + round((seconds - first) / step_seconds)
    return [method(experiment, pair, steps, seed) for seed in pair.seeds]


def accuracy(experiment: Experiment, task: Task, run: Run, adapter: str = "latest") -> float:
    report: dict[str, Any] = experiment.evaluate(run.name, [adapter], list(task.eval_options))
    return float(report["adapters"][0]["suites"][0]["pass_at_1"]["value"])


def students(experiment: Experiment, pair: Pair) -> dict[str, list[Run]]:
    def distilled(method: str, loss: Settings) -> list[Run]:
        return [distill(experiment, pair, method, loss, seed) for seed in pair.seeds]

    loss: Settings = {f"teacher.{key}": value for key, value in EXAMPLE["teacher"].items() if key != "adapter"}
    top_k = distilled("top-k", loss)
    seconds = fmean(run.cpu_seconds for run in top_k)
    return {
        "**distillation, top k**": top_k,
        "distillation, sampled token": distilled("sampled", {}),
        "SFT on the teacher's samples": within(experiment, pair, sft, seconds),
        "GRPO": within(experiment, pair, grpo, seconds),
    }


def cost(runs: list[Run]) -> list[Cell]:
    return [count(runs[0].completions), figure("{:.1f}", fmean(run.cpu_seconds for run in runs) / 60)]


def rows_of(experiment: Experiment, pair: Pair) -> list[list[Cell]]:
    teacher = teacher_of(experiment, pair.task)
    methods = students(experiment, pair)
    base = accuracy(experiment, pair.task, methods["GRPO"][0], "base")
    goal = accuracy(experiment, pair.task, teacher)
    rows: list[list[Cell]] = [
        [pair.label, "the student's base model", "", "", percent(base), ""],
        ["", "the teacher, by GRPO", *cost([teacher]), percent(goal), ""],
    ]

    for label, runs in methods.items():
        found = [accuracy(experiment, pair.task, run) for run in runs]
        shares = joined(count(100 * (one - base) / (goal - base)) for one in found)
        rows.append(["", label, *cost(runs), percents(found), shares])
    return rows


def measure(experiment: Experiment) -> Table:
    columns = [
        "Pair",
        "Method",
        "Completions",
        "CPU minutes",
        "Accuracy by seed (%)",
        "Share of the teacher's gain (%)",
    ]
    return Table(columns, [row for pair in PAIRS for row in rows_of(experiment, pair)])
