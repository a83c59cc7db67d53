"""Scores a completion with reasoning-gym's scorer for the row's task. It needs `pip install reasoning-gym`."""

from __future__ import annotations

from functools import cache
from typing import Any

import reasoning_gym
from reasoning_gym.utils import extract_answer

scorer_of = cache(reasoning_gym.get_score_answer_fn)


def compute_score(solution_str: str, extra_info: dict[str, Any]) -> float:
    """The answer is the content of the last answer tags, or else the whole completion."""
    answer = extract_answer(solution_str) or solution_str.strip()
    return float(scorer_of(extra_info["metadata"]["source_dataset"])(answer, extra_info))
