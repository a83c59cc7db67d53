"""Prefill and decoding with continuous batching.

The engine in Rust decides what runs. This module remembers the tokens of each sequence, so a sequence that has no row
in a cache, for whatever reason, is simply prefilled again.
"""

import enum
from dataclasses import dataclass

import torch

from .batch import Batch, merge
from .policy import Policy

# A prefill of several texts has at most this many tokens, padding included.
MAX_PREFILL_TOKENS = 4096


class Batching(enum.Enum):
    """The ways to decode, from the fastest to the one that works for every model."""

    # All sequences share one padded batch.
    MERGED = "merged"
    # Only sequences of one length that have started together share a batch.
    SEPARATE = "separate"
    # Every step computes the whole text.
    UNCACHED = "uncached"


@dataclass
class Prompt:
    batch: Batch
    row: int
    logits: torch.Tensor


@dataclass
class Continuation:
    """New tokens of a sequence. Before its first ones, the sequence equals its prompt."""

    id: int
    prompt: int
    tokens: list[int]


class Sampler:
    def __init__(self, policy: Policy, batching: Batching) -> None:
        self.policy, self.batching = policy, batching
        self.texts: dict[int, list[int]] = {}
        self.prompts: dict[int, Prompt] = {}
        # The batches of each engine. A server has one engine for each adapter.
        self.running: dict[int, list[Batch]] = {}

    def release(self, ids: list[int]) -> None:
        for released in ids:
            self.texts.pop(released, None)
            self.prompts.pop(released, None)
        for engine, batches in list(self.running.items()):
            self.running[engine] = [batch for batch in batches if any(one in self.texts for one in batch.ids)]
            if not self.running[engine]:
                del self.running[engine]

    def add_prompts(self, texts: dict[int, list[int]]) -> None:
        self.texts.update(texts)
        for batch, logits in self._prefill(list(texts)):
            for row, prompt in enumerate(batch.ids):
                self.prompts[prompt] = Prompt(batch, row, logits[row])

    def advance(self, engine: int, sequences: list[Continuation]) -> torch.Tensor:
        """Returns the next logits of each sequence."""
        # After an error the caches are half updated, so they are put back only at the end.
        batches = self._cached_rows(self.running.pop(engine, []), sequences)
        for sequence in sequences:
            if sequence.id not in self.texts:
                self.texts[sequence.id] = list(self.texts[sequence.prompt])
            self.texts[sequence.id] += sequence.tokens
        if batches and self.batching is Batching.MERGED:
            batches = [merge(batches)]
        results = [(batch, batch.decode(self.policy, [self.texts[one][-1] for one in batch.ids])) for batch in batches]
        decoded = {one for batch in batches for one in batch.ids}
        results += self._prefill([sequence.id for sequence in sequences if sequence.id not in decoded])
        self.running[engine] = [batch for batch, _ in results if batch.cache is not None]
        rows = {one: row for row, one in enumerate(one for batch, _ in results for one in batch.ids)}
        order = self.policy.tensor([rows[sequence.id] for sequence in sequences])
        return torch.cat([logits for _, logits in results]).index_select(0, order)

    def _cached_rows(self, running: list[Batch], sequences: list[Continuation]) -> list[Batch]:
        """Returns the rows that lack only their last token, from running batches and as copies of prompts."""
        single = {sequence.id: sequence for sequence in sequences if len(sequence.tokens) == 1}
        batches = []
        for batch in running:
            if rows := [row for row, one in enumerate(batch.ids) if one in single]:
                batches.append(batch.select(self.policy, rows, [batch.ids[row] for row in rows]))
        starting: dict[int, list[Continuation]] = {}
        for sequence in single.values():
            if sequence.id not in self.texts and self.batching is not Batching.UNCACHED:
                starting.setdefault(id(self.prompts[sequence.prompt].batch), []).append(sequence)
        for group in starting.values():
            prompts = [self.prompts[sequence.prompt] for sequence in group]
            rows = [prompt.row for prompt in prompts]
            batches.append(prompts[0].batch.copy().select(self.policy, rows, [sequence.id for sequence in group]))
        return batches

    def _prefill(self, ids: list[int]) -> list[tuple[Batch, torch.Tensor]]:
        results = []
        remaining = sorted(ids, key=lambda one: -len(self.texts[one]))
        while remaining:
            width = len(self.texts[remaining[0]])
            # Padding takes at most half of a row.
            shortest = (width + 1) // 2 if self.batching is Batching.MERGED else width
            members = [one for one in remaining if len(self.texts[one]) >= shortest]
            members = members[: max(1, MAX_PREFILL_TOKENS // width)]
            remaining = remaining[len(members) :]
            texts = [self.texts[one] for one in members]
            batch = Batch(members, [len(text) for text in texts], width)
            padded = [[0] * (width - len(text)) + text for text in texts]
            results.append((batch, batch.run(self.policy, padded, use_cache=self.batching is not Batching.UNCACHED)))
        return results
