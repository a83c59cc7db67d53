"""Sequences that decode together, with the cache of transformers. Shorter ones are padded on the left."""

import copy
from dataclasses import dataclass
from typing import Any

import torch

from .policy import Policy

# The kinds of cache layers whose contents this module knows well enough to merge them.
MERGEABLE_LAYERS = {
    "DynamicLayer",
    "DynamicSlidingWindowLayer",
    "LinearAttentionLayer",
    "LinearAttentionAndFullAttentionLayer",
}
STATES = ("conv_states", "recurrent_states")


@dataclass
class Batch:
    ids: list[int]
    # The number of tokens in each row, without and with the padding.
    lengths: list[int]
    width: int
    cache: Any = None

    def run(self, policy: Policy, tokens: list[list[int]], use_cache: bool = True) -> torch.Tensor:
        """Computes the last columns, which `lengths` and `width` must already count. Returns the last logits."""
        columns = torch.arange(self.width, device=policy.device)
        positions = columns - policy.tensor([self.width - length for length in self.lengths])[:, None]
        mask = (positions >= 0).long() if min(self.lengths) < self.width else None
        positions = positions[:, -len(tokens[0]) :].clamp(min=0)
        output = policy.run(policy.tensor(tokens), positions, mask, self.cache, use_cache)
        self.cache = output.cache if use_cache else None
        return output.last_logits

    def decode(self, policy: Policy, tokens: list[int]) -> torch.Tensor:
        self.lengths = [length + 1 for length in self.lengths]
        self.width += 1
        return self.run(policy, [[token] for token in tokens])

    def select(self, policy: Policy, rows: list[int], ids: list[int]) -> "Batch":
        """Returns these rows under new ids. The result takes over the cache."""
        if rows != list(range(len(self.ids))):
            self.cache.reorder_cache(policy.tensor(rows))
        return Batch(ids, [self.lengths[row] for row in rows], self.width, self.cache)

    def copy(self) -> "Batch":
        return copy.deepcopy(self)


def is_mergeable(cache: Any) -> bool:
    return (
        type(cache).__name__ == "DynamicCache" and {type(layer).__name__ for layer in cache.layers} <= MERGEABLE_LAYERS
    )


def merge(batches: list[Batch]) -> Batch:
    """Concatenates batches into the first one's cache, with no more padding than the longest row needs."""
    lengths = [length for batch in batches for length in batch.lengths]
    width = max(lengths)
    if len(batches) > 1 or width < batches[0].width:
        for layers in zip(*(batch.cache.layers for batch in batches), strict=True):
            merge_layers(layers, width)
    return Batch([sequence for batch in batches for sequence in batch.ids], lengths, width, batches[0].cache)


def merge_layers(layers: tuple[Any, ...], width: int) -> None:
    first = layers[0]
    if getattr(first, "keys", None) is not None:
        columns = width
        if first.is_sliding:
            columns = min(width, first.sliding_window - 1)
            first.cumulative_length = width
        for name in ("keys", "values"):
            tensors = [getattr(layer, name) for layer in layers]
            # Negative padding removes columns.
            padded = [torch.nn.functional.pad(one, (0, 0, columns - one.shape[-2], 0)) for one in tensors]
            setattr(first, name, torch.cat(padded))
    for name in STATES:
        for index, state in getattr(first, name, {}).items():
            if state is not None:
                getattr(first, name)[index] = torch.cat([getattr(layer, name)[index] for layer in layers])
    if hasattr(first, "cumulative_length_linear"):
        first.cumulative_length_linear.fill_(width)
