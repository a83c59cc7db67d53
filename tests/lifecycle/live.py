"""Updates a run's settings and reloads its reward while it trains, before the orders of its event."""

import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random

from configs import GRADER
from events import Event
from schema import Settings, to_toml
from shell import Process, Shell
from stored import Snapshot, parse_value, read_settings

ACTIONS = ["update", "update", "reload", "reload", "reload", "broken reload"]
# The timing or the drawn config decides whether Tina has one of these reasons to refuse.
REFUSALS = "is done or being trained|would have no effect|only SFT steps|must not be more than|the service is down"
ENDED = "the run is ending|no coordinator is running|starting or exiting|Connection re|transport error|connection|broken pipe"


@dataclass
class LiveChanges:
    updates: Settings = field(default_factory=dict)
    # The last step before the newest change of the learning rate.
    step_before_rate: int = 0
    # The grader's scale for the steps after each key.
    scales: dict[int, tuple[float, float]] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)

    def scale_of(self, step: int, at_start: tuple[float, float]) -> tuple[float, float]:
        earlier = [reloaded for reloaded in self.scales if reloaded < step]
        return self.scales[max(earlier)] if earlier else at_start

    def check(self, run: Snapshot) -> Iterator[str]:
        yield from self.violations
        for key, value in self.updates.items():
            if run.settings.get(key) != value:
                yield f"an update is lost: {key} is {run.settings.get(key)} instead of {value}"

        # A change that a fork lists has only the fork's mark.
        marked = {change["step"] for change in run.status["changes"]} | run.fork_steps
        # A kill may come between the answer to a reload and the end of the learner's step.
        expected = set() if run.reason in ("killed", "signal", "operator") else set(self.scales)
        if "learner.lr" in self.updates:
            expected.add(self.step_before_rate)
        if missing := {step for step in expected - marked if 0 < step < run.step}:
            yield f"a change isn't marked: {missing}, with {run.status['changes']}"


class Operator:
    def __init__(self, rng: Random, shell: Shell, process: Process, folder: str) -> None:
        self.rng = rng
        self.shell = shell
        self.process = process
        self.folder = folder
        self.changes = LiveChanges()

    def act(self, event: Event, edit_reward: Callable[[], tuple[float, float]]) -> LiveChanges:
        actions = self.rng.choices(ACTIONS, k=self.rng.choice([0, 0, 1, 2, 3]))
        # The rewards have loaded their files by the time that the learner joins.
        if not actions or not self.process.wait_for(r"^learner joined"):
            return self.changes
        if self.rng.random() < 0.5 and "no-workers" not in event.orders:
            self.process.wait_for(r"^step \d+/")

        settings = self.settings()
        has_program = any(reward["name"] == GRADER for reward in settings.get("reward", []))
        # A short run would end before a program has loaded, unless it is paused or gets more steps.
        is_paused = self.rng.random() < 0.4
        if is_paused:
            self.control("pause")
        elif has_program and "reload" in actions:
            self.update({"run.steps": settings["run.steps"] + 12})

        for action in actions:
            if action == "update" or not has_program:
                self.update(self.draw_update(self.settings(), event))
            elif action == "reload":
                self.reload(edit_reward())
            else:
                self.reload_broken()
        if is_paused:
            self.control("resume")
        return self.changes

    def settings(self) -> Settings:
        return read_settings(self.shell.folder / self.folder / "config.toml")

    def draw_update(self, settings: Settings, event: Event) -> Settings:
        # A step with the old rate then exceeds the new one, at any point of the schedule.
        options: Settings = {
            "learner.lr": settings["learner.lr"] / 64,
            "run.steps": max(1, settings["run.steps"] + self.rng.choice([-3, -1, 2, 4])),
            "eval.every": self.rng.randint(0, 3),
        }
        # The other events need their limit, because nothing else ends them.
        if event.orders == ["limit"]:
            options |= {key: 1e5 for key in ("cost.budget_usd", "run.max_hours") if key in settings}
        keys = self.rng.sample(sorted(options), self.rng.randint(1, 3))
        return {key: options[key] for key in keys if options[key] != settings.get(key)} or {"eval.every": 4}

    def control(self, *arguments: str) -> str:
        self.shell.comment(f"meanwhile: {shlex.join(['tina', 'control', *arguments])}")
        answer = "still starting"
        while "still starting" in answer:
            answer = self.shell.query("control", *arguments, self.folder)
        self.shell.comment(f"    {' '.join(answer.split())[:200]}")
        return answer

    def check_refusal(self, answer: str) -> None:
        if not re.search(f"{REFUSALS}|{ENDED}|another reload|already has these", answer, re.IGNORECASE):
            self.changes.violations.append(f"a valid change is refused: {answer}")

    def update(self, updates: Settings) -> None:
        answer = self.control("update", *(f"--set={key}={to_toml(value)}" for key, value in updates.items()))
        accepted = re.search(r"updated after step (\d+)", answer)
        if not accepted:
            return self.check_refusal(answer)
        self.changes.updates |= updates
        if "learner.lr" in updates:
            self.changes.step_before_rate = int(accepted[1])

    def reload(self, scale: tuple[float, float]) -> None:
        answer = self.control("reload")
        accepted = re.search(r"reloaded after step (\d+)", answer)
        if not accepted:
            return self.check_refusal(answer)
        self.changes.scales[int(accepted[1])] = scale

    def reload_broken(self) -> None:
        self.shell.sh("cp grader.py sound.py && echo 'def broken(:' >> grader.py")
        answer = self.control("reload")
        self.shell.sh("mv sound.py grader.py")
        if "SyntaxError" not in answer:
            self.check_refusal(answer)


def kept_updates(output: str) -> Settings:
    """Returns the updates that a resumed run says it keeps, although its command may have other values."""
    note = re.search(r"^kept from `tina control update`.*?: (.*)", output, re.MULTILINE)
    pairs = [pair.split(" = ") for pair in note[1].split(", ")] if note else []
    return {key: parse_value(value) for key, value in pairs}


def with_updates(choices: Settings, updates: Settings) -> Settings:
    replaced = {"data.epochs"} if "run.steps" in updates else set()
    return {key: value for key, value in choices.items() if key not in replaced} | updates
