"""TRL's built-in reward functions. They call Tina's implementations, so they need neither TRL nor math-verify."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tina_rl import _toml
from tina_rl._binary import query_command

Completion = list[dict[str, str]] | str
Scores = list[float | None]


def accuracy_reward(completions: list[Completion], solution: list[str], **kwargs: Any) -> Scores:
    """Gives 1 if the answer equals `solution`, else 0, or `None` if `solution` can't be parsed."""
    return _score({"kind": "accuracy", "compat": "trl"}, completions, solution)


def reasoning_accuracy_reward(
    completions: list[Completion], solution: list[str], reasoning_delimiters: list[str] | None = None, **kwargs: Any
) -> Scores:
    """Like `accuracy_reward`, for the text after the reasoning. Gives 0 if the reasoning never ends."""
    reward = {"kind": "accuracy", "compat": "trl", "after": reasoning_delimiters or ["</think>"]}
    return _score(reward, completions, solution)


def think_format_reward(completions: list[Completion], **kwargs: Any) -> Scores:
    """Gives 1 if the completion starts with one block in `<think>` tags, else 0."""
    return _score({"kind": "format", "rule": "think"}, completions)


def get_cosine_scaled_reward(
    max_len: int,
    min_value_wrong: float = -1.0,
    max_value_wrong: float = -0.5,
    min_value_correct: float = 0.5,
    max_value_correct: float = 1.0,
) -> Callable[..., Scores]:
    reward = {
        "kind": "cosine",
        "compat": "trl",
        "max_len": max_len,
        "min_wrong": min_value_wrong,
        "max_wrong": max_value_wrong,
        "min_correct": min_value_correct,
        "max_correct": max_value_correct,
    }

    def cosine_scaled_reward(
        completions: list[Completion], solution: list[str], completion_ids: list[list[int]], **kwargs: Any
    ) -> Scores:
        return _score(reward, completions, solution, completion_ids)

    return cosine_scaled_reward


def get_repetition_penalty_reward(ngram_size: int = 3, max_penalty: float = -1.0) -> Callable[..., Scores]:
    reward = {"kind": "repetition_penalty", "ngram": ngram_size, "max_penalty": max_penalty}

    def repetition_penalty_reward(completion_ids: list[list[int]], **kwargs: Any) -> Scores:
        return _score(reward, [""] * len(completion_ids), completion_ids=completion_ids)

    return repetition_penalty_reward


def get_soft_overlong_punishment(max_completion_len: int, soft_punish_cache: int) -> Callable[..., Scores]:
    reward = {"kind": "soft_overlong", "max_len": max_completion_len, "cache": soft_punish_cache}

    def soft_overlong_punishment_reward(completion_ids: list[list[int]], **kwargs: Any) -> Scores:
        return _score(reward, [""] * len(completion_ids), completion_ids=completion_ids)

    return soft_overlong_punishment_reward


def _score(
    reward: dict[str, Any],
    completions: list[Completion],
    solutions: list[str] | None = None,
    completion_ids: list[list[int]] | None = None,
) -> Scores:
    lines = []
    for at, completion in enumerate(completions):
        line: dict[str, Any] = {"completion": completion if isinstance(completion, str) else completion[0]["content"]}
        if solutions is not None:
            line["reference"] = solutions[at]
        if completion_ids is not None:
            line["tokens"] = completion_ids[at]
        lines.append(line)
    # `tina reward` needs a whole config, but loads neither its model nor its dataset.
    keys = {"run.name": "rewards", "model.source": "hf:unused/unused", "data.source": "arithmetic:add1"}
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder) / "reward.toml"
        config.write_text(_toml.dumps({**keys, "reward": [reward]}), encoding="utf-8")
        return [reply["rewards"][reward["kind"]] for reply in query_command("reward", config, lines=lines)]
