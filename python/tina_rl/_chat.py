"""Finds the turns in a conversation's tokens, for any chat template.

Some templates render an assistant's turn differently once other messages follow it. Qwen3's drops the reasoning, for
example. The model has to be trained on each turn as it would write it, so conversations are assembled turn by turn.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._tokenizer import Messages, Tokenizer

# A single token, such as a line break, could be found anywhere.
_MIN_TURN_ENDING = 2


def common_prefix_length(one: Sequence[int], other: Sequence[int]) -> int:
    return next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))


def tokens_after_turn(through_turn: Sequence[int], continued: Sequence[int]) -> list[int]:
    """Given a conversation that ends with a turn and the same one with more messages, returns the added tokens."""
    start = common_prefix_length(through_turn, continued)
    if start == len(through_turn):
        return list(continued[start:])
    # Templates rewrite the beginning of a turn, so its longest unchanged ending shows where it stops. The tokens are
    # converted to characters, because strings have a fast search.
    turn, rest = ("".join(map(chr, tokens[start:])) for tokens in (through_turn, continued))
    # Usually the beginning is just removed. That is tried first, because a later message may repeat the turn's text.
    endings = (turn[at:] for at in range(len(turn)) if rest.startswith(turn[at]))
    ending = next(filter(rest.startswith, endings), "")
    if len(ending) < _MIN_TURN_ENDING:
        ending = turn[bisect.bisect_left(range(len(turn)), True, key=lambda at: turn[at:] in rest) :]
    if len(ending) < _MIN_TURN_ENDING:
        raise UnsupportedError(
            "the chat template changes the end of an assistant's turn when another message follows, so the turns "
            "can't be told apart; pass a tokenizer with another template as processing_class"
        )
    return list(continued[start + rest.index(ending) + len(ending) :])


def encode_with_assistant_mask(
    messages: Messages, first_trained: int, tokenizer: Tokenizer, variables: dict[str, Any]
) -> tuple[list[int], list[bool]]:
    """Returns a conversation's tokens, and marks the assistant's turns from message number `first_trained` on."""
    ids: list[int] = []
    mask: list[bool] = []
    previous: list[int] = []
    for at, message in enumerate(messages):
        if message["role"] != "assistant":
            continue
        through_turn = tokenizer.encode_chat(messages[: at + 1], False, variables)
        start = common_prefix_length(tokenizer.encode_chat(messages[:at], True, variables), through_turn)
        context = tokens_after_turn(previous, through_turn[:start])
        ids += context + through_turn[start:]
        mask += [False] * len(context) + [at >= first_trained] * (len(through_turn) - start)
        previous = through_turn
    ending = tokens_after_turn(previous, tokenizer.encode_chat(messages, False, variables))
    return ids + ending, mask + [False] * len(ending)
