"""Computes TRL's metrics from the events of a run."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any


def learner_metrics(learner: Mapping[str, Any]) -> dict[str, float | None]:
    names = {"loss": "loss", "grad_norm": "grad_norm", "learning_rate": "lr", "entropy": "entropy"}
    # TRL logs 0 for a step without a gradient, and callbacks rely on numbers.
    return {name: learner[own_name] or 0.0 for name, own_name in names.items()}


def total_reward(rewards: Sequence[float | None], weights: Sequence[float]) -> float | None:
    weighted = [weight * reward for weight, reward in zip(weights, rewards, strict=True) if reward is not None]
    return sum(weighted) if weighted else None


def completion_metrics(
    completions: Sequence[Mapping[str, Any]], names: Sequence[str], weights: Sequence[float], group_size: int
) -> dict[str, float | None]:
    """Describes the completions of a step, which are ordered by group."""
    lengths = [completion["tokens"] for completion in completions]
    terminated = [completion["tokens"] for completion in completions if not completion["truncated"]] or [0]
    metrics: dict[str, float | None] = {
        "completions/mean_length": statistics.fmean(lengths),
        "completions/min_length": float(min(lengths)),
        "completions/max_length": float(max(lengths)),
        "completions/clipped_ratio": statistics.fmean(completion["truncated"] for completion in completions),
        "completions/mean_terminated_length": statistics.fmean(terminated),
        "completions/min_terminated_length": float(min(terminated)),
        "completions/max_terminated_length": float(max(terminated)),
    }
    for at, name in enumerate(names):
        values = [completion["rewards"][at] for completion in completions]
        metrics[f"rewards/{name}/mean"] = mean(values)
        metrics[f"rewards/{name}/std"] = _std(values)
    totals = [total_reward(completion["rewards"], weights) for completion in completions]
    metrics["reward"] = mean(totals)
    metrics["reward_std"] = _std(totals)
    # These totals are the ones that are trained on, which RLOO may have clipped.
    trained = [completion["reward"] for completion in completions]
    groups = [trained[start : start + group_size] for start in range(0, len(trained), group_size)]
    metrics["frac_reward_zero_std"] = statistics.fmean((_std(group) or 0.0) < 1e-8 for group in groups)
    return metrics


def mean(values: Iterable[float | None]) -> float | None:
    present = [value for value in values if value is not None and not math.isnan(value)]
    return statistics.fmean(present) if present else None


def _std(values: Iterable[float | None]) -> float | None:
    present = [value for value in values if value is not None]
    return statistics.stdev(present) if len(present) > 1 else None
