"""Sequences that decode together, with the cache of transformers. Shorter ones are padded on the left."""

import copy
from dataclasses import dataclass
from typing import Any

import torch

from . import devices
from .policy import Policy

# The kinds of cache layers whose contents this module knows well enough to merge them.
ATTENTION_LAYERS = {"DynamicLayer", "DynamicSlidingWindowLayer"}
MERGEABLE_LAYERS = {*ATTENTION_LAYERS, "DummyLayer", "LinearAttentionLayer", "LinearAttentionAndFullAttentionLayer"}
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

    def extend(self, policy: Policy, tokens: list[list[int]]) -> torch.Tensor:
        """Appends the same number of tokens to each row."""
        self.lengths = [length + len(tokens[0]) for length in self.lengths]
        self.width += len(tokens[0])
        return self.run(policy, tokens)

    def select(self, policy: Policy, rows: list[int], ids: list[int]) -> "Batch":
        """Returns these rows under new ids. The result takes over the cache."""
        if rows != list(range(len(self.ids))):
            self.cache.reorder_cache(policy.tensor(rows))
        return Batch(ids, [self.lengths[row] for row in rows], self.width, self.cache)

    def copy(self) -> "Batch":
        return copy.deepcopy(self)


@dataclass
class Joining:
    """Sequences that start to decode from one row of a prefilled batch."""

    ids: list[int]
    batch: Batch
    row: int


class DynamicBatches:
    """The running sequences of an engine, for a model that can't use a preallocated cache."""

    def __init__(self, policy: Policy, merges: bool) -> None:
        self.policy, self.merges = policy, merges
        self.batches: list[Batch] = []

    @property
    def ids(self) -> list[int]:
        return [one for batch in self.batches for one in batch.ids]

    def decode(self, tokens: dict[int, int], joining: list[Joining]) -> list[tuple[list[int], torch.Tensor]]:
        """Appends a token to each sequence, and forgets those that get none. Returns each batch's ids and logits."""
        batches = []
        for batch in self.batches:
            if rows := [row for row, one in enumerate(batch.ids) if one in tokens]:
                batches.append(batch.select(self.policy, rows, [batch.ids[row] for row in rows]))

        by_batch: dict[int, list[Joining]] = {}
        for source in joining:
            by_batch.setdefault(id(source.batch), []).append(source)
        for sources in by_batch.values():
            rows = [source.row for source in sources for _ in source.ids]
            ids = [one for source in sources for one in source.ids]
            batches.append(sources[0].batch.copy().select(self.policy, rows, ids))

        self.batches = [merge(batches)] if batches and self.merges else batches
        return [(batch.ids, batch.extend(self.policy, [[tokens[one]] for one in batch.ids])) for batch in self.batches]


def takes_chunks(policy: Policy) -> bool:
    """Returns whether the cache continues with several tokens. Some recurrent layers then forget their state."""
    text = [5, 9, 12, 7, 14, 6]

    def last_logits(*chunks: list[int]) -> torch.Tensor:
        batch = Batch([0], [0], 0)
        return [batch.extend(policy, [chunk]) for chunk in chunks][-1].float()

    whole = last_logits(text)
    # Decoding is known to work, so its error shows how much rounding explains.
    rounding = (last_logits(text[:4], text[4:5], text[5:]) - whole).norm() + 1e-6 * whole.norm()
    try:
        return bool((last_logits(text[:4], text[4:]) - whole).norm() <= 4 * rounding)
    except Exception as error:
        if devices.is_out_of_memory(error):
            raise
        return False


def stored_layers(cache: Any) -> list[Any]:
    """Leaves out the placeholders of a model's last layers, if these reuse the keys and values of earlier ones."""
    layers = list(cache.layers)
    while layers and type(layers[-1]).__name__ == "DummyLayer":
        layers.pop()
    return layers


def has_only_attention(cache: Any) -> bool:
    return is_mergeable(cache) and {type(layer).__name__ for layer in stored_layers(cache)} <= ATTENTION_LAYERS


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
