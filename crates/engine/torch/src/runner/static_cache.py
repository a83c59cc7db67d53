"""The preallocated KV cache of an engine's running sequences.

A decoding step writes one column of each row in place. Keys and values are copied only when a sequence joins or leaves,
and when the cache is reallocated for another bucket of rows or columns.
"""

import itertools
from dataclasses import dataclass
from typing import Any

import torch

from .batch import Joining, stored_layers
from .graphs import Buffers, StepRunner

# The engine's budget counts this many positions for each token (`KV_OVERHEAD` in `sampling.rs`).
KV_OVERHEAD = 2
# A cache of up to this size is never split, whatever its padding.
SMALL_CACHE_BYTES = 32 << 20
# From this width on, buckets are multiples of 16, to which CUDA's attention kernel would otherwise pad its mask.
MIN_WIDTH = 64


def bucket(count: int) -> int:
    """Rounds up to three significant bits, which adds less than a quarter."""
    unit = 1 << max(0, count.bit_length() - 3)
    return -(-count // unit) * unit


@dataclass(frozen=True)
class Shape:
    rows: int
    width: int

    @classmethod
    def holding(cls, rows: int, longest: int) -> "Shape":
        return cls(bucket(rows), bucket(max(longest, MIN_WIDTH)))

    @property
    def positions(self) -> int:
        return self.rows * self.width


def budget(length: int) -> int:
    """Returns the positions that a sequence may take. Even the shortest needs a row of the minimum width."""
    return max(KV_OVERHEAD * length, MIN_WIDTH * 5 // 4)


def plan(lengths: dict[int, int], max_positions: int) -> list[tuple[Shape, list[int]]]:
    """Puts all sequences into one batch, unless its padding would exceed the budget. Then it groups them by length."""
    remaining = sorted(lengths, key=lambda one: -lengths[one])
    # PyTorch would compile again for a single row.
    whole = Shape.holding(max(2, len(remaining)), lengths[remaining[0]])
    if whole.positions <= max_positions:
        return [(whole, remaining)]

    groups = []
    while remaining:
        longest = lengths[remaining[0]]
        budgets = enumerate(itertools.accumulate(budget(lengths[one]) for one in remaining), start=1)
        count = max(rows for rows, positions in budgets if Shape.holding(rows, longest).positions <= positions)
        groups.append((Shape.holding(count, longest), remaining[:count]))
        remaining = remaining[count:]
    return groups


@dataclass
class StaticBatch:
    """Its sequences occupy the first rows, without gaps."""

    shape: Shape
    ids: list[int]
    buffers: Buffers

    def keep(self, wanted: dict[int, int]) -> None:
        """Removes all other sequences. The last row takes the place of each."""
        for row in reversed(range(len(self.ids))):
            if self.ids[row] in wanted:
                continue
            last = self.ids.pop()
            if row < len(self.ids):
                self.ids[row] = last
                for tensor in self.buffers.tensors:
                    tensor[row].copy_(tensor[len(self.ids)])

    def add(self, ids: list[int], source: Joining) -> None:
        length = source.batch.lengths[source.row]
        for tensor, prefilled in zip(self.buffers.tensors, cached_tensors(source.batch.cache), strict=True):
            # No mask would hide a NaN that an earlier sequence has left.
            rows = tensor[len(self.ids) : len(self.ids) + len(ids)].zero_()
            width = tensor.shape[2]
            count = min(length, prefilled.shape[2], width)
            values = prefilled[source.row, :, prefilled.shape[2] - count :]

            start = (length - count) % width
            before_wrap = min(count, width - start)
            rows[:, :, start : start + before_wrap].copy_(values[:, :before_wrap])
            if before_wrap < count:
                rows[:, :, : count - before_wrap].copy_(values[:, before_wrap:])
        self.ids += ids

    def decode(self, runner: StepRunner, tokens: dict[int, int], lengths: dict[int, int]) -> torch.Tensor:
        """`lengths` count the new tokens."""
        rows, buffers = len(self.ids), self.buffers
        inputs = [[tokens[one], lengths[one] - 1] for one in self.ids] + [[0, 0]] * (self.shape.rows - rows)
        buffers.inputs.copy_(runner.step.policy.tensor(inputs))

        if not runner.needs_static_shapes():
            width = max(lengths[one] for one in self.ids)
            tensors = [tensor[:rows, :, :width] for tensor in buffers.tensors]
            buffers = Buffers(buffers.inputs[:rows], buffers.columns[:width], tensors, buffers.windows)
        return runner.run(buffers)[:rows]


def cached_tensors(cache: Any) -> list[torch.Tensor]:
    return [tensor for layer in stored_layers(cache) for tensor in (layer.keys, layer.values)]


class StaticCache:
    def __init__(self, runner: StepRunner, prefilled: Any) -> None:
        """`prefilled` is any cache of the model, and shows the shapes of its layers."""
        self.runner = runner
        self.batches: list[StaticBatch] = []
        self.lengths: dict[int, int] = {}
        self.windows = [layer.sliding_window if layer.is_sliding else None for layer in stored_layers(prefilled)]
        # Each has the heads, head size and type of a tensor of the cache.
        self.templates = [tensor.new_empty(tensor.shape[1], tensor.shape[3]) for tensor in cached_tensors(prefilled)]
        # The engine has once had room for this many positions. After a lack of memory it starts a new cache.
        self.max_positions = SMALL_CACHE_BYTES // sum(template.nbytes for template in self.templates)

    @property
    def ids(self) -> list[int]:
        return list(self.lengths)

    def decode(self, tokens: dict[int, int], joining: list[Joining]) -> list[tuple[list[int], torch.Tensor]]:
        """Appends a token to each sequence, and forgets those that get none. Returns each batch's ids and logits."""
        self.lengths = {one: length + 1 for one, length in self.lengths.items() if one in tokens}
        self.lengths.update({one: source.batch.lengths[source.row] + 1 for source in joining for one in source.ids})
        self.max_positions = max(self.max_positions, sum(map(budget, self.lengths.values())))
        self._drop_ended(tokens)
        if not self.lengths:
            return []

        planned = plan(self.lengths, self.max_positions)
        members = self._fill_free_rows(joining)
        if members is None or self._is_wasteful([shape for shape, _ in planned]):
            self._reallocate(planned)
            members = [ids for _, ids in planned]

        for batch, own in zip(self.batches, members, strict=True):
            for source in joining:
                if ids := [one for one in source.ids if one in own]:
                    batch.add(ids, source)
        return [(batch.ids, batch.decode(self.runner, tokens, self.lengths)) for batch in self.batches]

    def _drop_ended(self, tokens: dict[int, int]) -> None:
        """Frees the batches that become empty, before any reallocation needs their memory."""
        for batch in self.batches:
            batch.keep(tokens)
        self.batches = [batch for batch in self.batches if batch.ids]

    def _fill_free_rows(self, joining: list[Joining]) -> list[list[int]] | None:
        """Returns the sequences of each batch, or None if the batches have no room for this step."""
        if any(self.lengths[one] > batch.shape.width for batch in self.batches for one in batch.ids):
            return None

        members = [list(batch.ids) for batch in self.batches]
        for one in (one for source in joining for one in source.ids):
            # The narrowest batch is the last.
            for batch, own in zip(reversed(self.batches), reversed(members), strict=True):
                if len(own) < batch.shape.rows and self.lengths[one] <= batch.shape.width:
                    own.append(one)
                    break
            else:
                return None
        return members

    def _is_wasteful(self, planned: list[Shape]) -> bool:
        allocated = sum(batch.shape.positions for batch in self.batches)
        return len(planned) == 1 < len(self.batches) or 2 * sum(shape.positions for shape in planned) <= allocated

    def _reallocate(self, planned: list[tuple[Shape, list[int]]]) -> None:
        """Moves one tensor after another, so that the old and the new cache are never both in memory."""
        device = self.templates[0].device
        places = {one: (batch.buffers.tensors, row) for batch in self.batches for row, one in enumerate(batch.ids)}
        old = [batch.buffers.tensors for batch in self.batches]
        self.batches = []
        for shape, ids in planned:
            inputs = torch.zeros(shape.rows, 2, dtype=torch.long, device=device)
            buffers = Buffers(inputs, torch.arange(shape.width, device=device), [], self.windows)
            self.batches.append(StaticBatch(shape, [one for one in ids if one in places], buffers))

        for index, template in enumerate(self.templates):
            for batch in self.batches:
                width = min(batch.shape.width, self.windows[index // 2] or batch.shape.width)
                tensor = template.new_zeros(batch.shape.rows, template.shape[0], width, template.shape[1])
                for row, one in enumerate(batch.ids):
                    sources, source_row = places[one]
                    count = min(self.lengths[one] - 1, width)
                    tensor[row, :, :count].copy_(sources[0][source_row, :, :count])
                batch.buffers.tensors.append(tensor)
            # The first of the remaining old tensors is always the one to move next.
            for tensors in old:
                del tensors[0]
