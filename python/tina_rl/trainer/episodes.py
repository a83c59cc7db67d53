"""Plays a batch of episodes as TRL does: sample a turn of each, execute its tool calls, and repeat."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tina_rl._rows import Row
from tina_rl._run import Rollout, TurnRequest
from tina_rl.trainer import responses
from tina_rl.trainer.tools import Message, Tool, call_tools


@dataclass
class Episode:
    """A completion, or all turns of a conversation with tools."""

    # This is the position in the step's batch.
    number: int
    row: Row
    prompt: Any
    prompt_ids: list[int] = field(default_factory=list)
    tools: Sequence[Tool] = ()
    # These are all tokens after the prompt, including the results of tools.
    completion_ids: list[int] = field(default_factory=list)
    # This is what reward functions get: a text if the prompt is one, and otherwise the messages after the prompt.
    completion: Any = None
    is_truncated: bool = False
    tool_calls: int = 0
    tool_failures: int = 0


@dataclass(frozen=True)
class EpisodeRules:
    # This is `None` if the script has no tokenizer object, and therefore no tools.
    tokenizer: Any
    chat_template_kwargs: dict[str, Any]
    stop_token_ids: Sequence[int]
    max_tool_iterations: int | None
    # Otherwise the limit on tokens applies to all turns and tool results together.
    is_limit_per_turn: bool


def set_completion(episode: Episode, text: str, tokenizer: Any) -> None:
    """Stores the first response in the form that reward functions get. `text` is used if there is no tokenizer."""
    if tokenizer is not None:
        text = tokenizer.decode(episode.completion_ids, skip_special_tokens=True)
    if isinstance(episode.prompt, str):
        episode.completion = text
    elif responses.has_parser(tokenizer):
        message = responses.parse_response(tokenizer, episode.completion_ids, episode.prompt_ids, episode.tools)
        episode.completion = [message]
    else:
        episode.completion = [{"role": "assistant", "content": text}]


class EpisodePlayer:
    def __init__(self, rollout: Rollout, rules: EpisodeRules) -> None:
        self._rollout = rollout
        self._rules = rules

    def play(self, episodes: list[Episode]) -> None:
        for episode in episodes:
            self._check_prompt_length(episode)
        requests = [TurnRequest(one.number, one.prompt_ids, self._rollout.max_tokens) for one in episodes]
        for episode, response in zip(episodes, self._rollout.generate(requests), strict=True):
            episode.completion_ids = response["token_ids"]
            episode.is_truncated = response["truncated"]
            set_completion(episode, response["text"], self._rules.tokenizer)
        iterations = 0
        limit = math.inf if self._rules.max_tool_iterations is None else self._rules.max_tool_iterations
        while iterations < limit and (episodes := [episode for episode in episodes if _calls_of(episode)]):
            episodes = self._answer_calls(episodes)
            iterations += 1

    def _check_prompt_length(self, episode: Episode) -> None:
        length, limit = len(episode.prompt_ids), self._rollout.max_sequence_tokens
        if not 0 < length < limit:
            raise ValueError(
                f"a prompt has {length} tokens, but must have 1 to {limit - 1}. Set max_prompt_length, or, if the "
                f"model's context is longer, tina={{'environment.max_tokens': {2 * length}}}"
            )

    def _answer_calls(self, episodes: list[Episode]) -> list[Episode]:
        """Executes the calls that the episodes end with. Returns the episodes in which the model got another turn."""
        requests, continued = [], []
        for episode, results in zip(
            episodes, call_tools([(_calls_of(one), one.tools) for one in episodes]), strict=True
        ):
            episode.tool_calls += len(results)
            episode.tool_failures += sum(result.has_failed for result in results)
            if request := self._add_results(episode, [result.message for result in results]):
                requests.append(request)
                continued.append(episode)
        for episode, response in zip(continued, self._rollout.generate(requests), strict=True):
            prefix, ids = episode.prompt_ids + episode.completion_ids, response["token_ids"]
            episode.completion.append(responses.parse_response(self._rules.tokenizer, ids, prefix, episode.tools))
            episode.completion_ids = episode.completion_ids + ids
            episode.is_truncated = response["truncated"]
        return continued

    def _add_results(self, episode: Episode, results: list[Message]) -> TurnRequest | None:
        """Returns the request for the next turn, or `None` if there is no room for one."""
        rules = self._rules
        ids = responses.encode_tool_results(rules.tokenizer, results, rules.stop_token_ids, rules.chat_template_kwargs)
        length = len(episode.completion_ids) + len(ids)
        room = self._rollout.max_tokens - (0 if rules.is_limit_per_turn else length)
        # As in TRL, results that don't fit are dropped, and the episode ends with the call.
        if room < 0 or len(episode.prompt_ids) + length >= self._rollout.max_sequence_tokens:
            return None
        episode.completion += results
        episode.completion_ids = episode.completion_ids + ids
        if room == 0:
            episode.is_truncated = True
            return None
        return TurnRequest(episode.number, ids, room)


def _calls_of(episode: Episode) -> list[Message]:
    if not episode.tools or isinstance(episode.completion, str):
        return []
    return list(episode.completion[-1].get("tool_calls") or [])
