"""What must hold after any `tina up` that Tina has accepted. Each check yields its violations."""

import math
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from configs import GRADER
from events import Event
from grader import grade
from live import LiveChanges
from schema import UNSET, Settings, flattened, matches
from stored import Completion, Snapshot

# These lists restate docs/run-reference.md. Taking them from the schema would repeat its mistakes.
FIXED_ON_RESUME = "run.seed lora.* data.* sampling.* teacher.* algorithm.* learner.lr learner.max_* reward.*"
FREE_ON_RESUME = "algorithm.max_staleness data.epochs reward.*.timeout_s"
MEASURE = "eval.temperature eval.max_tokens eval.samples sampling.regex sampling.choices sampling.stop"


@dataclass
class Attempt:
    # The same run before a resume, the parent of a fork, or nothing.
    before: Snapshot
    after: Snapshot
    is_resume: bool
    inherited_steps: int
    choices: Settings
    event: Event
    scale: tuple[float, float]
    former_bests: set[int]
    exit_status: int
    output: str
    live: LiveChanges

    @property
    def completions(self) -> list[Completion]:
        return [one for one in self.after.completions if self.inherited_steps < one.step <= self.after.step]

    @property
    def records(self) -> list[dict[str, Any]]:
        return [record for record in self.after.status["tail"] if record["step"] > self.inherited_steps]

    @property
    def is_saved(self) -> bool:
        return self.exit_status in (0, 3) and self.after.step > self.inherited_steps

    def has_dropped(self, key: str) -> bool:
        """Whether the run has left out this key, and has said so."""
        texts = [self.output, *self.after.status["warnings"]]
        return self.after.settings.get(key) is None and any(f"{key} has no effect" in text for text in texts)


def differences(one: Settings, other: Settings) -> list[str]:
    keys = (one.keys() | other.keys()) - {"run.name", "run.dir"}
    return sorted(key for key in keys if one.get(key) != other.get(key))


def the_end_has_a_cause(attempt: Attempt) -> Iterator[str]:
    run = attempt.after
    orders = attempt.event.orders
    if "panicked" in attempt.output:
        yield "a process panicked"
    if "kill" in orders:
        return

    grades = [one.rewards for one in attempt.completions if one.step == run.step]
    lowest = attempt.live.scale_of(run.step, attempt.scale)[0]
    has_lowest_grade = bool(grades) and all(rewards == {GRADER: lowest} for rewards in grades)
    # Tina learns that a function takes a batch only by loading it, which is too late for a refusal.
    has_conflict = "batch" in run.settings.get("reward.0.function", "") and run.settings["algorithm.max_resamples"] > 0
    causes = {
        "finished": run.step >= run.status["steps"],
        "patience": run.settings["eval.patience"] > 0,
        "solved": run.settings["run.max_steps_without_signal"] > 0 and not has_lowest_grade,
        "no_signal": run.settings["run.max_steps_without_signal"] > 0,
        "time_limit": "run.max_hours" in run.settings,
        "cost_limit": "cost.budget_usd" in run.settings,
        "stop_after": "stop-after" in orders,
        "signal": "terminate" in orders,
        "operator": "stop" in orders,
        "failed": "the service is down" in attempt.output or (has_conflict and "max_resamples" in run.status["error"]),
    }
    if not causes.get(run.reason or ""):
        yield f"it is {run.reason}: {run.status['message'] or run.status['error']}"
    elif attempt.exit_status != run.status["end"]["exit_status"]:
        yield f"the exit status differs: {attempt.exit_status}, after {run.status['end']}"


def a_pause_takes_effect(attempt: Attempt) -> Iterator[str]:
    if attempt.event.is_pause_ignored:
        yield "the status never says so"


def scaling_takes_effect(attempt: Attempt) -> Iterator[str]:
    yield from attempt.event.scaling.violations


def budgets_hold(attempt: Attempt) -> Iterator[str]:
    """On a busy machine any step may take longer than predicted, so this counts steps instead of seconds."""
    settings = attempt.after.settings
    budget = min(settings.get("cost.budget_usd", math.inf), settings.get("run.max_hours", math.inf) * 3600)
    late = [record["step"] for record in attempt.records if record["cost_usd"] > budget]
    # A batch that needs no new samples goes to the learner at the moment when the previous step ends.
    has_next_batch = settings["algorithm.max_staleness"] > 0 or min(late, default=0) < settings["sft.steps"]
    if len(late) > (2 if has_next_batch else 1):
        yield f"several steps ended beyond the limit: {late}"


def replay_gives_the_recorded_adapter(attempt: Attempt) -> Iterator[str]:
    run = attempt.after
    inherited = {step: digest for step, digest in attempt.before.digests.items() if step <= attempt.inherited_steps}
    if changed := [step for step, digest in inherited.items() if run.digests.get(step) != digest]:
        yield f"inherited steps have other adapters: {changed}"
    elif warning := re.search(r".*an adapter that differs.*", attempt.output):
        yield f"the run warns: {warning[0]}"
    if wrong := [step for step, digest in run.adapters.items() if run.digests.get(step, digest) != digest]:
        yield f"files differ from the journal: {wrong}"


def no_adapter_is_lost(attempt: Attempt) -> Iterator[str]:
    run = attempt.after
    if lost := attempt.former_bests - run.adapters.keys():
        yield f"the best adapter of an earlier measure is gone: {lost}"
    if not set(run.links.values()) <= run.adapters.keys():
        yield f"a link is broken: {run.links}"
    if not attempt.is_saved:
        return

    # A learner that is killed during an upload takes the newest adapter with it, and the run says so.
    is_undelivered = "kill-learner" in attempt.event.orders and "hasn't delivered the adapter" in attempt.output
    delivered = (run.step - 1 or None) if is_undelivered else run.step
    if run.links.get("latest") != delivered:
        yield f"the last step wasn't saved: {run.links} after step {run.step}"
    best = run.results.get(run.links.get("best", 0))
    for step, result in run.results.items():
        if step > attempt.inherited_steps and (best is None or beats(result, best)):
            yield f"another step is better than `best`: {step}, with {run.links}"


def beats(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Whether an evaluation is better, whichever measure the run uses."""
    means = [(result["reward"] or {"mean": result["accuracy"]})["mean"] for result in (one, other)]
    return means[0] > means[1] + 1e-6 and one["accuracy"] >= other["accuracy"]


def scores_are_the_current_rewards(attempt: Attempt) -> Iterator[str]:
    for completion in attempt.completions:
        expected = grade(completion.text, *attempt.live.scale_of(completion.step, attempt.scale))
        score = completion.rewards.get(GRADER, expected)
        if isinstance(score, dict):
            score = score.get("value")
        if score is None:
            yield f"a step has an unscored completion: {completion}"
        elif score != expected:
            yield f"a step has another score: {completion} should have {expected}"


def choices_are_recorded(attempt: Attempt) -> Iterator[str]:
    settings = attempt.after.settings
    for key, value in flattened(attempt.choices).items():
        recorded = settings.get(key)
        is_same_path = isinstance(recorded, str) and recorded.endswith("/" + str(value).removeprefix("./"))
        if value in (UNSET, recorded) or is_same_path or is_adjusted(key, attempt.choices):
            continue
        # A choice may be dropped, but not silently.
        if attempt.has_dropped(key):
            continue
        yield f"{key}: {value} became {recorded}"

    changed = differences(attempt.before.settings, settings)
    for key in changed:
        is_free = matches(key, FREE_ON_RESUME) or key in attempt.live.updates
        if attempt.is_resume and matches(key, FIXED_ON_RESUME) and not is_free:
            yield f"--resume changed {key}: {attempt.before.settings.get(key)} to {settings.get(key)}"
        if matches(key, MEASURE) and any(step < attempt.inherited_steps for step in attempt.after.results):
            yield f"evaluations still count after a change of {key}: {list(attempt.after.results)}"


def is_adjusted(key: str, choices: Settings) -> bool:
    """Whether the reference says that another choice overrides this one."""
    # Epochs are recorded as a number of steps.
    if key == "data.epochs":
        return True
    overriding = {"run.steps": "data.epochs", "reward.0.kind": "data.task", "reward.1.kind": "data.task"}
    return choices.get(overriding.get(key, ""), UNSET) != UNSET or (key, choices.get(key)) == ("learner.ranks", 0)


def settings_take_effect(attempt: Attempt) -> Iterator[str]:
    settings = attempt.after.settings
    names = {value for key, value in settings.items() if matches(key, "reward.*.name")}
    for one in attempt.completions:
        if one.tokens > settings["sampling.max_tokens"]:
            yield f"sampling.max_tokens: {one}"
        if not re.fullmatch(settings.get("sampling.regex", "(?s).*"), one.text):
            yield f"sampling.regex: {one}"
        if not one.rewards.keys() <= names:
            yield f"reward: {one}"

    for record in attempt.records:
        step = record["step"]
        if step <= settings["sft.steps"]:
            continue
        sizes = Counter(one.group for one in attempt.completions if one.step == step)
        whole_groups = list(sizes.values()).count(settings["algorithm.completions_per_prompt"])
        if whole_groups < settings["algorithm.prompts_per_step"]:
            yield f"the batch size: step {step} has {sizes}"
        if record["learner"]["staleness_max"] > settings["algorithm.max_staleness"]:
            yield f"algorithm.max_staleness: step {step} has {record['learner']['staleness_max']}"
        if step > attempt.live.step_before_rate and record["learner"]["lr"] > settings["learner.lr"] * (1 + 1e-6):
            yield f"learner.lr: step {step} has {record['learner']['lr']}"


def live_changes_hold(attempt: Attempt) -> Iterator[str]:
    return attempt.live.check(attempt.after)


INVARIANTS = [
    live_changes_hold,
    the_end_has_a_cause,
    a_pause_takes_effect,
    scaling_takes_effect,
    budgets_hold,
    replay_gives_the_recorded_adapter,
    no_adapter_is_lost,
    scores_are_the_current_rewards,
    choices_are_recorded,
    settings_take_effect,
]
