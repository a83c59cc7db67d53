"""Scores a completion with reasoning-gym's scorer for the row's task. It needs `pip install reasoning-gym`."""

from __future__ import annotations

from functools import cache
from typing import Any

import reasoning_gym
from reasoning_gym.utils import extract_answer

scorer_of = cache(reasoning_gym.get_score_answer_fn)


def compute_score(final_answer: str, extra_info: dict[str, Any]) -> float:
    """`final_answer` is the completion without its reasoning. If it has answer tags, the last ones count."""
    answer = extract_answer(final_answer) or final_answer
    if not answer:
        return 0.0
    return float(scorer_of(extra_info["metadata"]["source_dataset"])(answer, extra_info))
