"""Decides which rows each step trains on. The same seed gives the same batches as in TRL."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import TypeVar

Item = TypeVar("Item")

# These are the constants with which the Mersenne Twister expands a seed (Matsumoto and Nishimura, 2002).
_STATE_WORDS = 624
_SEED_MULTIPLIER = 1812433253
_WORD_MASK = 0xFFFFFFFF


class TorchGenerator:
    """Shuffles as `torch.randperm` does on the CPU, without needing PyTorch.

    Python and PyTorch both use the Mersenne Twister, and differ only in how they turn a seed into its state.
    """

    def __init__(self, seed: int) -> None:
        state = [seed & _WORD_MASK]
        for at in range(1, _STATE_WORDS):
            state.append((_SEED_MULTIPLIER * (state[-1] ^ (state[-1] >> 30)) + at) & _WORD_MASK)
        self._random = random.Random()
        self._random.setstate((3, (*state, _STATE_WORDS), None))

    def permutation(self, count: int) -> list[int]:
        order = list(range(count))
        for at in range(count - 1):
            other = at + self._random.getrandbits(32) % (count - at)
            order[at], order[other] = order[other], order[at]
        return order


def chunks(items: Sequence[Item], size: int) -> list[Sequence[Item]]:
    return [items[at : at + size] for at in range(0, len(items), size)]


def prompt_batches(count: int, size: int, seed: int | None) -> Iterator[Sequence[int]]:
    """Yields the row numbers of GRPO's steps without end. They aren't shuffled if `seed` is `None`.

    Rows that don't fill a batch sit out their epoch. A dataset that is smaller than a batch is repeated.
    """
    generator = None if seed is None else TorchGenerator(seed)
    while True:
        order = generator.permutation(count) if generator else list(range(count))
        if count < size:
            order = list(itertools.islice(itertools.cycle(order), size))
        yield from chunks(order[: len(order) // size * size], size)


def example_batches(count: int, per_epoch: int, size: int, seed: int | None) -> Iterator[Sequence[int]]:
    """Yields the row numbers of SFT's steps without end. An epoch has `per_epoch` rows, and may end in a small batch."""
    for epoch in itertools.count():
        order = list(range(count)) if seed is None else TorchGenerator(seed + epoch).permutation(count)
        yield from chunks(order[:per_epoch], size)
