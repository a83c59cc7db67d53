"""One user's session: a new run, and then resumes and forks, with edits in between."""

import re
import shlex
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from random import Random

import advice
from configs import SCALES, draw_change, draw_config, draw_rewards, needs_reward
from events import MEASURING, STARTED, Event, carry_out, draw_event, without_obstacles
from invariants import INVARIANTS, Attempt, differences
from live import LiveChanges, Operator, kept_updates, with_updates
from schema import Key, Settings, flattened, matches, merged, to_toml
from shell import Hang, Shell
from stored import Snapshot, parse_value, read_run, read_settings

ACTIONS = 3


@dataclass
class Run:
    name: str = ""
    # Everything that the user has chosen for this run and its ancestors.
    choices: Settings = field(default_factory=dict)
    stored: Snapshot = field(default_factory=Snapshot)
    former_bests: set[int] = field(default_factory=set)


def overrides(settings: Settings) -> list[str]:
    return [word for key, value in settings.items() for word in ("--set", f"{key}={to_toml(value)}")]


def values_of(option: str, command: list[str]) -> list[str]:
    return [value for word, value in pairwise(command) if word == option]


class Sequence:
    def __init__(self, seed: int, shell: Shell, keys: list[Key]) -> None:
        self.seed = seed
        self.shell = shell
        self.keys = keys
        self.rng = Random(seed)
        self.run = Run()
        self.scale = SCALES[0]
        # The file may be edited during a run, which then keeps the scale that it has loaded.
        self.scale_at_start = self.scale
        self.live = LiveChanges()
        self.output = ""
        self.files = 0
        self.history: list[Settings] = []
        # The first example of each kind of violation.
        self.violations: dict[str, str] = {}
        self.counts: Counter[str] = Counter()

    def play(self) -> None:
        # Each sequence has its own habits, so that some repeat an action that an even mix would rarely repeat.
        edit_rate = self.rng.choice([0, 0.5, 1])
        fork_rate = self.rng.choice([0, 0.3, 0.7])
        try:
            self.edit_reward()
            if not self.start():
                return
            for action in range(1, ACTIONS + 1):
                if self.violations and self.run.stored.step == 0:
                    return
                # How far a run got depends on timing, which must not shift the draws of later actions.
                self.rng = Random(f"{self.seed}/{action}")
                if self.rng.random() < edit_rate:
                    self.edit_reward()
                if (action == ACTIONS or self.rng.random() < 0.3) and self.can_replay():
                    self.shell.sh(f"rm -rf runs/{self.run.name}/checkpoints/*")
                if self.rng.random() < fork_rate and self.run.stored.step > 0:
                    self.fork(f"fork{action}")
                else:
                    self.resume()
                self.follow_advice(0.3)
        except Hang as hang:
            self.output = str(hang)
            self.report("every_command_ends", "it hangs")

    def report(self, invariant: str, violation: str) -> None:
        """The text before a violation's colon is its kind, by which a campaign groups them."""
        kind = f"{invariant}: {violation.partition(': ')[0]}"
        if kind not in self.violations:
            self.shell.comment(f"VIOLATION of {invariant}: {' '.join(violation.split())}")
            self.violations[kind] = self.output

    def can_replay(self) -> bool:
        """A replay from the start needs the teacher and examples of each distilled step."""
        for settings in self.history:
            has_teacher = "teacher.weight" in settings
            changed = differences(settings, self.run.stored.settings)
            if has_teacher and any(matches(key, "run.seed teacher.* data.* sft.*") for key in changed):
                return False
        return True

    def edit_reward(self) -> tuple[float, float]:
        self.scale = self.rng.choice(SCALES)
        source = shlex.quote(str(Path(__file__).resolve().with_name("grader.py")))
        self.shell.sh(f"sed 's/^SCALE = .*/SCALE = {self.scale}/' {source} > edit.py && mv edit.py grader.py")
        return self.scale

    def write_config(self, choices: Settings) -> str:
        self.files += 1
        name = f"config{self.files}.toml"
        self.shell.write(name, [f"{key}={to_toml(value)}" for key, value in choices.items()])
        return name

    def draw_changes(self, config: Settings, count: int) -> Settings:
        changes: Settings = {}
        for _ in range(count):
            changes |= draw_change(self.rng, self.keys, config)
        return changes

    def start(self) -> bool:
        config = draw_config(self.rng) | {"run.name": "first"}
        event = draw_event(self.rng, config, 0, 0)
        changes = self.draw_changes(config, self.rng.randint(0, 2))
        if needs_reward(config | event.settings):
            event.settings["sft.steps"] = event.settings["run.steps"]

        command = ["up", self.write_config(config | event.settings), *event.options]
        if (changes and self.up(command + overrides(changes), event)) or self.up(command, event):
            return True
        self.report("valid_commands_are_accepted", "a new run")
        return False

    def resume(self) -> None:
        changes = self.draw_changes(self.run.choices, self.rng.choice([0, 1, 1]))
        self.continue_from(self.run.stored.step, ["--resume"], changes)

    def fork(self, name: str) -> None:
        changes = self.draw_changes(self.run.choices, self.rng.randint(0, 4))
        step = round(self.run.stored.step * min(1, self.rng.uniform(0, 2)))
        self.continue_from(step, ["--from", f"runs/{self.run.name}@{step}", "--set", f"run.name={name}"], changes)

    def continue_from(self, step: int, options: list[str], changes: Settings) -> None:
        """If Tina refuses the changes, the user follows its advice, or else does without them."""
        choices = self.run.choices
        event = draw_event(self.rng, choices, step, self.run.stored.status["elapsed_seconds"])
        needed = without_obstacles(choices) | {"run.steps": step + self.rng.randint(3, 7)} | event.settings
        sft_steps = self.run.stored.settings["sft.steps"]
        needed["run.steps"] = max(needed["run.steps"], sft_steps)
        if needs_reward(choices | needed):
            changes = {"reward": draw_rewards(self.rng, choices), "run.steps": needed["run.steps"]} | changes
            needed["run.steps"] = choices["run.steps"]

        options = options + event.options
        if changes:
            if self.up(self.command_with(needed | changes) + options, event):
                return
            if self.follow_advice(1, event):
                return
        if self.up(self.command_with(needed) + options, event):
            return
        # A fork from step 0 needs the seed of the initial adapter.
        if step == 0 and len({settings["run.seed"] for settings in self.history}) > 1 and "run.seed" in self.output:
            return
        if self.can_replay() or "has no checkpoint" not in self.output:
            self.report("valid_commands_are_accepted", f"{options[0]} without changes")

    def command_with(self, changes: Settings) -> list[str]:
        """Draws one of the ways to say the same."""
        form = self.rng.choice(["edited file", "overrides", "stored config"])
        if form == "edited file":
            return ["up", self.write_config(merged(self.run.choices, changes))]
        if form == "overrides":
            return ["up", self.write_config(self.run.choices), *overrides(changes)]
        return ["up", f"runs/{self.run.name}/config.toml", *overrides(changes)]

    def follow_advice(self, probability: float, event: Event | None = None) -> bool:
        """Runs one of the commands that the last `tina up` has printed. Returns whether that started a run."""
        commands = advice.find_commands(self.output, f"runs/{self.run.name}/config.toml")
        if not commands or self.rng.random() >= probability:
            return False
        (command,) = self.rng.choices(commands, [5 if command[0] == "up" else 1 for command in commands])
        self.shell.comment("as advised:")
        self.counts[f"advice to {command[0]}"] += 1
        if command[0] != "up":
            if failure := advice.failure_of(self.shell, command):
                self.report("advice_works", f"tina {command[0]}: {failure}")
            return False

        if event is None:
            event = Event(["stop-after"] if "--stop-after" in command else [])
            if self.run.choices.get("rollout.workers") == []:
                event.orders.append("terminate")
        if self.up(command, event):
            return True
        self.report("advice_works", f"tina up: {self.output.partition('error: ')[2]}")
        return False

    def choices_of(self, command: list[str]) -> Settings:
        choices = self.run.choices
        if not command[1].endswith("/config.toml"):
            choices = choices | read_settings(self.shell.folder / command[1])
        elif any(override.startswith("run.steps=") for override in command):
            # A new length replaces the inherited one, in either unit.
            choices = {key: value for key, value in choices.items() if key != "data.epochs"}
        for override in values_of("--set", command):
            key, _, value = override.partition("=")
            choices = merged(choices, {key: parse_value(value)})
        return choices

    def up(self, command: list[str], event: Event) -> bool:
        """Runs `tina up`, and checks the result. Returns false if Tina has refused the command."""
        self.scale_at_start = self.scale
        with self.shell.start(command, event.variables) as process:
            process.wait_for(f"{STARTED}|{MEASURING}")
            if STARTED not in process.output and event.orders == ["no-workers", "terminate"]:
                process.child.terminate()
            process.wait_for(STARTED)
            started = re.search(rf"runs/([^/\s]+); {STARTED}", process.output)
            if started:
                rng = Random(f"{self.seed}/live/{len(self.history)}")
                self.live = Operator(rng, self.shell, process, f"runs/{started[1]}").act(event, self.edit_reward)
                carry_out(event, self.shell, process, f"runs/{started[1]}")
            exit_status = process.finish()
        self.output = process.output
        if not started and MEASURING in self.output and event.explains(self.output):
            # There is no run yet, so the user removes the cause and repeats the command.
            if "with --resume" in self.output:
                self.report("advice_works", "there is no run to resume")
            remedy = without_obstacles(self.choices_of(command))
            return self.up(command + overrides(remedy), Event())
        if not started:
            self.check_refusal(exit_status)
            return False

        name = started[1]
        earlier = self.run
        choices = with_updates(self.choices_of(command), kept_updates(self.output) | self.live.updates)
        self.run = Run(name, choices | {"run.name": name}, read_run(self.shell, name))
        self.shell.comment(f"{self.run.stored.reason} after step {self.run.stored.step}")
        self.history.append(self.run.stored.settings)
        self.check_attempt(earlier, command, event, exit_status)
        if self.live.updates and "no-workers" not in event.orders and self.rng.random() < 0.5:
            self.repeat_after_update(command)
        return True

    def repeat_after_update(self, command: list[str]) -> None:
        """A job scheduler resumes a run with its old command, which lacks the updates."""
        updates = self.live.updates
        event = Event(["stop-after"] if "--stop-after" in command else [])
        if not self.up([word for word in command if word != "--resume"] + ["--resume"], event):
            if "already reached this limit" not in self.output:
                self.report("live_changes_hold", f"the old command is refused: {self.output}")
        elif not updates.keys() <= kept_updates(self.output).keys():
            self.report("live_changes_hold", f"the old command undoes an update: {updates}")

    def check_refusal(self, exit_status: int) -> None:
        self.counts["refusals"] += 1
        error = self.output.partition("error: ")[2]
        self.shell.comment(f"refused: {' '.join(error.split())[:200]}")
        if exit_status != 1 or not error or "panicked" in self.output:
            self.report("refusals_are_clean", f"there is no proper error: exit status {exit_status}")
        if self.run.name:
            was = self.run.stored
            now = read_run(self.shell, self.run.name)
            kept = ("settings", "digests", "adapters", "completions", "results", "reason")
            if changed := [part for part in kept if getattr(was, part) != getattr(now, part)]:
                self.report("refusals_are_clean", f"the run was modified: {changed}")

    def check_attempt(self, earlier: Run, command: list[str], event: Event, exit_status: int) -> None:
        before = earlier.stored
        after = self.run.stored
        is_resume = "--resume" in command
        sources = [] if is_resume else values_of("--from", command)
        if is_resume:
            self.run.former_bests = earlier.former_bests
            is_superseded = not before.results.keys() <= after.results.keys()
            # A killed run may not have moved its link yet.
            # After a reload, it is unknown which adapter was the best one at that moment.
            is_superseded = is_superseded and not self.live.scales
            if is_superseded and before.links.get("best") in before.results and before.reason != "killed":
                self.run.former_bests.add(before.links["best"])

        attempt = Attempt(
            before=before,
            after=after,
            is_resume=is_resume,
            inherited_steps=int(sources[0].rpartition("@")[2]) if sources else before.step,
            choices=self.run.choices,
            event=event,
            scale=self.scale_at_start,
            former_bests=self.run.former_bests,
            exit_status=exit_status,
            output=self.output,
            live=self.live,
        )
        for invariant in INVARIANTS:
            for violation in invariant(attempt):
                self.report(invariant.__name__, violation)
        # A choice that was dropped with a warning isn't stored, so later runs have nothing to inherit.
        self.run.choices = {key: value for key, value in self.run.choices.items() if not attempt.has_dropped(key)}
        if sources:
            self.compare_with_new_run(max(attempt.inherited_steps, self.live.step_before_rate))
        self.counts.update({"resumes": int(is_resume), "forks": len(sources), "steps": len(attempt.records)})
        self.counts.update({"updates": len(self.live.updates), "reloads": len(self.live.scales)})
        self.counts[f"ends as {after.reason}"] += 1

    def compare_with_new_run(self, inherited_steps: int) -> None:
        name = f"like-{self.run.name}"
        # The new run may have to measure pass rates that the fork has inherited.
        remedy = without_obstacles(self.run.choices) if "data.pass_rate" in self.run.choices else {}
        choices = self.run.choices | remedy | {"run.name": name}
        # A fork from a stored config keeps the derived task, if its RL steps would otherwise lack a reward.
        if needs_reward(choices):
            choices.setdefault("data.task", "text")
        with self.shell.start(["up", self.write_config(choices)]) as process:
            self.shell.comment("once it has started: kill")
            if not process.wait_for(STARTED):
                self.report("a_fork_is_like_a_new_run", f"the new run is refused: {process.output}")
                return
        new = flattened(read_settings(self.shell.folder / "runs" / name / "config.toml"))
        fork = self.run.stored.settings | remedy
        for key in differences(fork, new):
            # A fork that trains no SFT step records the rate that its inherited steps had.
            if key == "sft.lr" and inherited_steps >= fork["sft.steps"]:
                continue
            self.report("a_fork_is_like_a_new_run", f"{key}: {fork.get(key)} instead of {new.get(key)}")
