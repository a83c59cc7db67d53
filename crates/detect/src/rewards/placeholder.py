"""The reward function of a Tina run. docs/rewards.md describes it, and `tina try CONFIG` shows its scores."""

from __future__ import annotations

from typing import Any


def compute_score(data_source: str | None, solution_str: str, ground_truth: Any, extra_info: dict[str, Any]) -> float:
    """Returns the reward of the completion `solution_str`: 1 if it is correct, and 0 if it is wrong.

    A row in verl's layout gives its own fields. Any other row is in `extra_info`, whole.
    """
    # To do.
    raise NotImplementedError(f"write compute_score in {__file__}")
