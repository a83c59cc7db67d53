"""Prefill and decoding with continuous batching.

The engine in Rust decides what runs. This module remembers the tokens of each sequence, so a sequence that has no row
in a cache, for whatever reason, is simply prefilled again.
"""

import enum
import functools
from dataclasses import dataclass

import torch

from .batch import Batch, DynamicBatches, Joining, has_only_attention, takes_chunks
from .graphs import Acceleration, StepRunner
from .policy import Policy
from .static_cache import StaticCache
from .static_step import StaticStep

# A prefill of several texts has at most this many tokens, padding included.
MAX_PREFILL_TOKENS = 4096


class Batching(enum.Enum):
    """The ways to decode, from the fastest to the one that works for every model."""

    # All sequences share a preallocated cache, which a step doesn't copy.
    STATIC = "static"
    # All sequences share one padded batch.
    MERGED = "merged"
    # Only sequences of one length that have started together share a batch.
    SEPARATE = "separate"
    # Every step computes the whole text.
    UNCACHED = "uncached"


@dataclass
class Prompt:
    # Without a batch, each sequence of the prompt is prefilled by itself.
    batch: Batch | None
    row: int
    logits: torch.Tensor


@dataclass
class Continuation:
    """New tokens of a sequence. Before its first ones, the sequence equals its prompt."""

    id: int
    prompt: int
    tokens: list[int]


class Sampler:
    def __init__(self, policy: Policy, batching: Batching, acceleration: Acceleration | None = None) -> None:
        """For a model that `batching` can't serve, this or `add_prompts` fails."""
        self.policy, self.batching = policy, batching
        self.texts: dict[int, list[int]] = {}
        self.prompts: dict[int, Prompt] = {}
        # The sequences of each engine. A server has one engine for each adapter.
        self.running: dict[int, StaticCache | DynamicBatches] = {}
        # After preemption a sequence arrives in chunks. It has a batch of its own until it decodes again.
        self.restoring: dict[int, Batch] = {}
        # Why sampling is slower than it could be.
        self.warnings: list[str] = []

        config = policy.model.config.get_text_config(decoder=True)
        if batching is Batching.MERGED and getattr(config, "attn_temperature_tuning", False):
            raise TypeError("the model scales attention by the length of its cache, which padding changes")
        if batching is Batching.STATIC:
            self.runner = StepRunner(StaticStep(policy), acceleration or Acceleration(), self.warnings)

    def release(self, ids: list[int]) -> None:
        for released in ids:
            self.texts.pop(released, None)
            self.prompts.pop(released, None)
            self.restoring.pop(released, None)
        for engine, running in list(self.running.items()):
            if not any(one in self.texts for one in running.ids):
                del self.running[engine]

    def preempt_all(self) -> None:
        """Frees the caches and graphs of all sequences. Each is prefilled again when it gets its next token."""
        self.running.clear()
        self.restoring.clear()

    def first_logits(self) -> dict[int, torch.Tensor]:
        return {prompt: prefilled.logits for prompt, prefilled in self.prompts.items()}

    def take_over(self, texts: dict[int, list[int]], first_logits: dict[int, torch.Tensor]) -> None:
        """Continues the prompts and sequences of another model's sampler, without its caches."""
        self.texts = texts
        self.prompts = {prompt: Prompt(None, 0, logits.float()) for prompt, logits in first_logits.items()}

    @torch.no_grad()
    def try_acceleration(self) -> None:
        """Adds the warnings that can be known before the first sample."""
        if self.batching is not Batching.STATIC or not self.runner.is_accelerated():
            return
        prompt = Batch([0], [0], 0)
        prompt.extend(self.policy, [[5, 9]])
        cache = StaticCache(self.runner, prompt.cache)
        cache.decode({1: 12}, [Joining([1], prompt, 0)])
        self.runner.try_out(cache.batches[0].buffers)

    def weights_may_move(self) -> None:
        """Must be called when an adapter is added, because a captured step would go on reading the old addresses."""
        if self.batching is Batching.STATIC:
            self.runner.discard_graphs()

    def add_prompts(self, texts: dict[int, list[int]]) -> None:
        self.texts.update(texts)
        for batch, logits in self._prefill(list(texts)):
            if self.batching is Batching.STATIC and not has_only_attention(batch.cache):
                raise TypeError("the model's cache has more than keys and values")
            for row, prompt in enumerate(batch.ids):
                self.prompts[prompt] = Prompt(batch, row, logits[row])

    def advance(self, engine: int, sequences: list[Continuation]) -> torch.Tensor:
        """Returns the next logits of each sequence. One without new tokens is prefilled again."""
        joining = self._joining(sequences)
        for sequence in sequences:
            if sequence.id not in self.texts:
                self.texts[sequence.id] = list(self.texts[sequence.prompt])
            self.texts[sequence.id] += sequence.tokens

        if self.batching is Batching.UNCACHED:
            results = [(batch.ids, logits) for batch, logits in self._prefill([one.id for one in sequences])]
        else:
            tokens = {sequence.id: sequence.tokens[0] for sequence in sequences if len(sequence.tokens) == 1}
            results = self._decode(engine, tokens, joining)
            decoded = {one for ids, _ in results for one in ids}
            results += [([one.id], self._restore(one)) for one in sequences if one.id not in decoded]

        rows = {one: row for row, one in enumerate(one for ids, _ in results for one in ids)}
        order = self.policy.tensor([rows[sequence.id] for sequence in sequences])
        return torch.cat([logits for _, logits in results]).index_select(0, order)

    def _joining(self, sequences: list[Continuation]) -> list[Joining]:
        """Returns the sequences that lack only their last token, but aren't running yet."""
        joining = []
        starting: dict[int, list[int]] = {}
        for sequence in sequences:
            if len(sequence.tokens) > 1:
                continue
            if sequence.id in self.restoring:
                joining.append(Joining([sequence.id], self.restoring.pop(sequence.id), 0))
            elif sequence.id not in self.texts:
                starting.setdefault(sequence.prompt, []).append(sequence.id)

        for one, ids in starting.items():
            prompt = self.prompts[one]
            if prompt.batch is not None:
                joining.append(Joining(ids, prompt.batch, prompt.row))
        return joining

    def _decode(
        self, engine: int, tokens: dict[int, int], joining: list[Joining]
    ) -> list[tuple[list[int], torch.Tensor]]:
        # After an error the cache is half updated, so it is put back only at the end.
        running = self.running.pop(engine, None)
        if running is None:
            if not joining:
                return []
            if self.batching is Batching.STATIC:
                running = StaticCache(self.runner, joining[0].batch.cache)
            else:
                running = DynamicBatches(self.policy, merges=self.batching is Batching.MERGED)

        results = running.decode(tokens, joining)
        if results:
            self.running[engine] = running
        return results

    def _restore(self, sequence: Continuation) -> torch.Tensor:
        """Computes only the new chunk if the earlier ones are cached, and otherwise the whole text."""
        batch = self.restoring.pop(sequence.id, None)
        if batch is not None and (has_only_attention(batch.cache) or self._state_takes_chunks):
            logits = batch.extend(self.policy, [sequence.tokens])
        else:
            [(batch, logits)] = self._prefill([sequence.id])
        self.restoring[sequence.id] = batch
        return logits

    @functools.cached_property
    def _state_takes_chunks(self) -> bool:
        if takes_chunks(self.policy):
            return True
        self.warnings.append(
            "this model's cache can't take several tokens at once, so a preempted sequence is slow to restore. "
            "Lower rollout.slots, or upgrade transformers"
        )
        return False

    def _prefill(self, ids: list[int]) -> list[tuple[Batch, torch.Tensor]]:
        results = []
        remaining = sorted(ids, key=lambda one: -len(self.texts[one]))
        while remaining:
            width = len(self.texts[remaining[0]])
            # Padding takes at most half of a row.
            shortest = (width + 1) // 2 if self.batching in (Batching.STATIC, Batching.MERGED) else width
            members = [one for one in remaining if len(self.texts[one]) >= shortest]
            members = members[: max(1, MAX_PREFILL_TOKENS // width)]
            remaining = remaining[len(members) :]
            texts = [self.texts[one] for one in members]
            batch = Batch(members, [len(text) for text in texts], width)
            padded = [[0] * (width - len(text)) + text for text in texts]
            results.append((batch, batch.run(self.policy, padded, use_cache=self.batching is not Batching.UNCACHED)))
        return results
