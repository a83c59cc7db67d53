"""The reward function of a Tina run. docs/rewards.md describes it, and `tina try CONFIG` shows its scores."""

from __future__ import annotations

from typing import Any


def compute_score(final_answer: str, ground_truth: Any, extra_info: dict[str, Any]) -> float:
    """Returns the reward of a completion: 1 if it is correct, and 0 if it is wrong.

    `final_answer` is the completion without its reasoning, and is empty if the model never got to an answer. For the
    whole completion, add the parameter `solution_str`, and for the row's source, `data_source`.
    A row in verl's layout gives its own fields. Any other row is in `extra_info`, whole.
    """
    # To do.
    raise NotImplementedError(f"write compute_score in {__file__}")
