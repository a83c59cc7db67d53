"""Changes one input at a random moment of a run's life, and compares the result with that of a fresh run.

Each input of a score holds the step at which it switches to other scores. An edit from `NEVER` to 0 that takes effect
after step k must therefore give what a fresh run gives whose input has been k from its start.
"""

import json
import os
import shutil
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from shell import Hang, Process, Shell

NEVER = 99
STEPS = 4

REWARD = """
import os, time, zlib
import eager
SWITCH = {reward}
SIDE_SWITCH = {side}
UNUSED = {unused}

def grade(texts, step, switches):
    salt = str([step >= switch for switch in switches])
    return [float(zlib.crc32((salt + text).encode()) % 3 == 0) for text in texts]

def main(completions, trainer_state, switch, tests, answer, **columns):
    from grading import lazy
    step = trainer_state.global_step
    while os.path.exists(f"hold-{{step}}"):
        open("held", "w").write(str(os.getpid()))
        time.sleep(0.01)
    texts = [text + reference for text, reference in zip(completions, answer)]
    return grade(texts, step, [SWITCH, eager.SWITCH, lazy.SWITCH, switch, tests[0]])

def side(completions, trainer_state, **columns):
    return grade(completions, trainer_state.global_step, [SIDE_SWITCH])
"""

ADVANTAGE = """
def compute_advantages(groups, step):
    import shaping
    shift = 0.25 + (step > {advantage}) + (step > shaping.SWITCH)
    return [[reward - shift for reward in group["rewards"]] for group in groups]
"""

CONFIG = """
run = {{ name = "r", steps = {steps}, max_steps_without_signal = 0 }}
model.source = "model"
lora = {{ rank = 4, alpha = 8 }}
data = {{ source = "rows.jsonl", held_out = 8 }}
sampling.max_tokens = 6
reward = [
    {{ kind = "python", name = "main", path = "reward.py", function = "main", slots = 1, kwargs.switch = {kwargs} }},
    {{ kind = "python", name = "side", path = "reward.py", function = "side", slots = 1, weight = {weight} }},
]
algorithm = {{ prompts_per_step = 3, completions_per_prompt = 4, advantage_path = "advantage.py" }}
eval = {{ every = 1, reward = "main", samples = 2, temperature = 1.0 }}
learner.lr = 1e-2
cluster = {{ listen = "127.0.0.1:0", dashboard_port = 0 }}
"""


@dataclass(frozen=True)
class Input:
    name: str
    # The words by which a message names it.
    words: str = ""
    # Whether it decides the results of evaluations.
    is_evaluated: bool = False
    # The events that must apply an edit, and those that must refuse it. The others must go on without it.
    applied_by: tuple[str, ...] = ("reload", "resume", "fork")
    refused_by: tuple[str, ...] = ()
    # The config's `[teacher]`.
    teacher: str = ""


INPUTS = [
    Input("reward", "reward.py (reward.0.path)", is_evaluated=True),
    Input("eager", "eager.py (reward.0.path)", is_evaluated=True),
    Input("lazy", "grading/lazy.py (reward.0.path)", is_evaluated=True),
    Input("side", "reward.py (reward.1.path)"),
    Input("unused", applied_by=()),
    Input("advantage", "advantage.py (algorithm.advantage_path)"),
    Input("shaping", "shaping.py (algorithm.advantage_path)"),
    Input("tests", "that rewards read|the dataset", is_evaluated=True, applied_by=("resume", "fork")),
    Input("kwargs", "reward.0.kwargs", is_evaluated=True, applied_by=("fork",), refused_by=("reload", "resume")),
    Input("weight", "reward.1.weight", applied_by=(), refused_by=("reload", "resume")),
    Input("answers", "the dataset|examples", is_evaluated=True, applied_by=(), refused_by=("resume",)),
    Input("link", applied_by=(), teacher="adapter = 'runs/teacher@best'"),
    Input("adapter", "teacher.adapter", applied_by=(), refused_by=("resume",), teacher="adapter = 'teacher-adapter'"),
    Input("source", "teacher.source", applied_by=(), refused_by=("resume", "learner"), teacher="source = 'teacher'"),
]
EVENTS = ["reward", "learner", "reload", "resume", "fork", "new", "eval", "rescore"]
CASES = [(one, event) for one in INPUTS for event in EVENTS]
# A fork with another weight, teacher or reference answer has no counterpart among the fresh runs.
CASES = [(one, event) for one, event in CASES if event != "fork" or "fork" in one.applied_by or one.name == "unused"]
Random(0).shuffle(CASES)


class Violation(Exception):
    pass


def require(condition: object, text: str) -> None:
    if not condition:
        raise Violation(text)


class OneChange:
    def __init__(self, seed: int, shell: Shell) -> None:
        self.seed = seed
        self.shell = shell
        self.violations: dict[str, str] = {}
        self.output = ""
        # Consecutive seeds go through all pairs of an input and an event.
        self.input, self.event = CASES[seed % len(CASES)]
        self.counts = Counter([self.event])
        rng = Random(seed)
        self.step = rng.randint(1, STEPS - 1)
        self.is_elsewhere = rng.random() < 0.5
        self.uses_stored_config = rng.random() < 0.5
        self.root = shell.folder

    def report(self, kind: str, text: str) -> None:
        self.shell.comment(f"VIOLATION of {kind}: {text}")
        self.violations[kind] = self.output

    def play(self) -> None:
        self.shell.comment(f"{self.input.name} changes after step {self.step}, and then comes: {self.event}")
        try:
            self.create("project", NEVER)
            if self.event in ("reward", "learner", "reload"):
                self.check_training(self.change_while_running(), "r")
            elif self.event in ("resume", "fork"):
                self.check_training(self.change_between_starts(), "r" if self.event == "resume" else "f")
            else:
                {"new": self.check_new_run, "eval": self.check_evaluation, "rescore": self.check_rescoring}[self.event]()
        except (Violation, Hang) as error:
            self.report(f"{self.input.name} at {self.event}", str(error))
        finally:
            self.shell.folder = self.root

    def create(self, name: str, switch: int) -> None:
        """Makes a project in which the changing input has the value `switch`."""
        folder = self.root / name
        shutil.copytree(self.root / "model", folder / "model")
        (folder / "grading").mkdir()
        if self.input.teacher:
            self.write(name, NEVER, has_teacher=False)
            self.succeed(name, "up", "run.toml", "--set=run.name=teacher", "--set=run.steps=2", "--set=learner.lr=0.1")
        self.write(name, switch)

    def write(self, name: str, switch: int, *, has_teacher: bool = True) -> None:
        folder = self.root / name
        values = {one.name: NEVER for one in INPUTS} | {self.input.name: switch}
        rows = [
            {"question": f"say {at}", "answer": str(at + values["answers"]), "tests": values["tests"]} for at in range(20)
        ]
        teacher = f"teacher = {{ {self.input.teacher} }}" if has_teacher else ""
        files = {
            "reward.py": REWARD.format(**values),
            "advantage.py": ADVANTAGE.format(**values),
            "eager.py": f"SWITCH = {values['eager']}",
            "grading/lazy.py": f"SWITCH = {values['lazy']}",
            "shaping.py": f"SWITCH = {values['shaping']}",
            "rows.jsonl": "\n".join(map(json.dumps, rows)),
            "run.toml": CONFIG.format(**values | {"steps": STEPS, "weight": 1 + values["weight"] / NEVER}) + teacher,
        }
        for file, text in files.items():
            (folder / file).write_text(text)
        if self.input.teacher and has_teacher:
            self.write_teacher(folder, is_edited=switch != NEVER)

    def write_teacher(self, folder: Path, *, is_edited: bool) -> None:
        adapters = folder / "runs/teacher/adapters"
        step = "000002" if is_edited else "000001"
        (adapters / "best").unlink()
        (adapters / "best").symlink_to(step)
        for copy, original in [("teacher-adapter", adapters / step), ("teacher", folder / "model")]:
            shutil.rmtree(folder / copy, ignore_errors=True)
            shutil.copytree(original, folder / copy)
        # Even the first teacher must differ from its student.
        weights = folder / "teacher/model.safetensors"
        zeros = 128 if is_edited else 64
        weights.write_bytes(weights.read_bytes()[:-zeros] + bytes(zeros))

    def start(self, name: str, *arguments: str) -> Process:
        self.shell.folder = self.root / name
        self.shell.comment(f"in {name}:")
        return self.shell.start(list(arguments))

    def run(self, name: str, *arguments: str) -> int:
        with self.start(name, *arguments) as process:
            status = process.finish()
        self.output = process.output
        return status

    def succeed(self, name: str, *arguments: str) -> None:
        require(self.run(name, *arguments) == 0, "a valid command fails")

    def json(self, name: str, *arguments: str) -> Any:
        self.succeed(name, *arguments, "--json")
        return json.JSONDecoder().raw_decode(self.output[self.output.index("{", self.output.find("\n{") + 1) :])[0]

    def place_of_next_command(self) -> str:
        """The other project has files of the same names, which give other scores."""
        if not self.is_elsewhere:
            return "project"
        shutil.copytree(self.root / "project", self.root / "other", ignore=shutil.ignore_patterns("runs"))
        for file in ["reward.py", "eager.py", "advantage.py"]:
            (self.root / "other" / file).write_text("raise SystemExit('this is the file of another project')")
        return "other"

    def change_while_running(self) -> int:
        hold, held = self.root / f"project/hold-{self.step}", self.root / "project/held"
        hold.touch()
        status, answer = 0, ""
        with self.start("project", "up", "run.toml") as process:
            process.wait_for(rf"^step +{self.step}/")
            while process.child.poll() is None and not (held.exists() and (pid := held.read_text())):
                time.sleep(0.01)
            require(process.child.poll() is None, f"the run ends early: {process.output}")
            self.write("project", 0)
            if self.event == "reload":
                status = self.run(self.place_of_next_command(), "control", "reload", "../project/runs/r")
                answer = self.output
            elif self.event == "learner":
                process.kill_role("learner")
            else:
                os.kill(int(pid), 9)
            hold.unlink()
            status |= process.finish()
        self.output = answer + process.output
        return status

    def change_between_starts(self) -> int:
        self.succeed("project", "up", "run.toml", f"--stop-after={self.step}")
        self.write("project", 0)
        # Settings are edited in the user's config, and a fork of that has the programs of its own folder.
        is_setting = self.input.name in ("kwargs", "weight")
        if self.event == "fork" and (is_setting or not self.uses_stored_config):
            return self.run("project", "up", "run.toml", "--from=r", "--set=run.name=f")
        config = "runs/r/config.toml" if self.uses_stored_config and not is_setting else "run.toml"
        action = ["--resume"] if self.event == "resume" else ["--from=../project/runs/r", "--set=run.name=f"]
        place = self.place_of_next_command()
        return self.run(place, "up", f"../project/{config}", "--set=run.dir=../project/runs", *action)

    def result(self, project: str, run: str) -> tuple[bytes, dict[int, float]]:
        """Returns the last adapter, and the evaluations that `best` and patience compare."""
        evals = self.json(project, "status", f"runs/{run}")["evals"]
        adapter = self.root / project / "runs" / run / "adapters/latest/adapter_model.safetensors"
        return adapter.read_bytes(), {one["step"]: one["accuracy"] for one in evals if not one.get("superseded")}

    def check_training(self, status: int, run: str) -> None:
        is_applied, is_refused = self.event in self.input.applied_by, self.event in self.input.refused_by
        require(status == is_refused, f"the exit status is {status}")
        if is_applied or is_refused:
            require(any(words in self.output for words in self.input.words.split("|")), "no message names the input")
        if is_refused and self.event != "reload":
            return

        adapter, evals = self.result("project", run)
        self.create("fresh", self.step if is_applied else NEVER)
        self.succeed("fresh", "up", "run.toml")
        fresh_adapter, fresh_evals = self.result("fresh", "r")
        first = self.step if is_applied and self.input.is_evaluated else 0
        expected = {step: accuracy for step, accuracy in fresh_evals.items() if step >= first}
        require(adapter == fresh_adapter, "the adapter differs from a fresh run's")
        require(evals == expected, f"the evaluations that count are {evals}, and not {expected}")

    def check_new_run(self) -> None:
        up = ["up", "run.toml", "--set=data.pass_rate=[0.2,1.0]", "--stop-after=2"]
        self.succeed("project", *up, "--set=run.name=first")
        self.write("project", 0)
        self.succeed("project", *up)
        self.create("fresh", 0)
        self.succeed("fresh", *up)
        require(self.result("project", "r") == self.result("fresh", "r"), "an earlier run has changed the result")
        measurements = len(list((self.root / "project/runs/pass-rates").iterdir()))
        require(measurements == 1 + self.input.is_evaluated, f"the pass rates were measured {measurements} times")

    def check_evaluation(self) -> None:
        self.succeed("project", "up", "run.toml", f"--stop-after={self.step}")
        evaluate = ["eval", "../project/runs/r", "--suite=../project/rows.jsonl", "--prompt=config", "--adapter=base"]
        before = self.json("project", *evaluate)["adapters"][0]["mean_of_suites"]
        self.write("project", 0)
        after = self.json(self.place_of_next_command(), *evaluate)["adapters"][0]["mean_of_suites"]
        fresh = self.json("project", *evaluate, "--out=fresh")["adapters"][0]["mean_of_suites"]
        require(after == fresh, f"the result is {after}, but that of a fresh evaluation is {fresh}")
        require(self.input.is_evaluated or after == before, "the result has changed")

    def check_rescoring(self) -> None:
        self.succeed("project", "up", "run.toml")
        self.write("project", self.step)
        sets = {"kwargs": [f"--set=reward.0.kwargs.switch={self.step}"], "weight": ["--set=reward.1.weight=3"]}
        arguments = ["run", "rescore", "../project/runs/r", *sets.get(self.input.name, [])]
        first = self.json(self.place_of_next_command(), *arguments)["first_affected_step"]
        expected = None if self.input.teacher or self.input.name == "unused" else self.step + 1
        expected = 1 if self.input.name in ("weight", "answers") else expected
        require(first == expected, f"the first affected step is {first}, and not {expected}")
