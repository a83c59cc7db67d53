"""The forward and backward pass over packed sequences. The loss is computed in Rust."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from .adapters import Adapter
from .distribution import Distribution, unpack_masks
from .policy import Policy

# A chunk of logits has at most this many values.
MAX_LOGITS = 1 << 24
# Attention over packed rows is dense, so packing pays only if padded texts would have this many times the tokens.
MIN_PACKING_GAIN = 1.3


@dataclass
class Segment:
    """Consecutive rows of one text. `prefix` has the start and length of the earlier rows that they attend to."""

    start: int
    length: int
    prefix: list[list[int]]

    def text_rows(self) -> list[int]:
        runs = [*self.prefix, [self.start, self.length]]
        return [row for start, length in runs for row in range(start, start + length)]


@dataclass
class Rows:
    tokens: list[int]
    positions: list[int]
    segments: list[Segment]

    def texts(self) -> list[list[int]]:
        """Returns the rows of each text that isn't a prefix of another."""
        shared_ends = {start + length for segment in self.segments for start, length in segment.prefix}
        return [segment.text_rows() for segment in self.segments if segment.start + segment.length not in shared_ends]


def packed_hidden(policy: Policy, rows: Rows) -> torch.Tensor:
    """Computes each shared prefix once, as one long row with an attention mask."""
    count = len(rows.tokens)
    visible = torch.zeros(count, count, dtype=torch.bool)
    for segment in rows.segments:
        for start, length in [*segment.prefix, [segment.start, segment.length]]:
            visible[segment.start : segment.start + segment.length, start : start + length] = True
    dtype = policy.model.dtype
    mask = torch.zeros(count, count, dtype=dtype, device=policy.device)
    mask.masked_fill_(~visible.tril().to(policy.device), torch.finfo(dtype).min)
    return policy.run(policy.tensor([rows.tokens]), policy.tensor([rows.positions]), mask[None, None]).hidden[0]


def padded_hidden(policy: Policy, rows: Rows) -> torch.Tensor:
    """Computes each text by itself. Padding on the right can't affect a causal model, so it needs no mask."""
    texts = rows.texts()
    width = max(map(len, texts))
    tokens = [[rows.tokens[row] for row in text] + [0] * (width - len(text)) for text in texts]
    places = {row: index * width + position for index, text in enumerate(texts) for position, row in enumerate(text)}
    hidden = policy.run(policy.tensor(tokens)).hidden.flatten(0, 1)
    return hidden.index_select(0, policy.tensor([places[row] for row in range(len(rows.tokens))]))


@dataclass
class Targets:
    rows: torch.Tensor
    tokens: torch.Tensor
    # The bitsets of the tokens that a grammar allows.
    masks: torch.Tensor | None
    distribution: Distribution


class Pass:
    """A forward pass, with what its backward pass needs. `saved_layers` is None if there will be none."""

    def __init__(
        self,
        policy: Policy,
        rows: Rows,
        adapter: Adapter | None,
        dropout: float,
        saved_layers: int | None,
        max_packed: int,
    ) -> None:
        self.policy, self.adapter, self.dropout = policy, adapter, dropout
        self.targets: Targets | None = None
        texts, count = rows.texts(), len(rows.tokens)
        padded_count = len(texts) * max(map(len, texts))
        is_packed = count <= max_packed and padded_count > MIN_PACKING_GAIN * count
        layers = len(policy.layers) if saved_layers is None else saved_layers
        if saved_layers is not None and not is_packed:
            # The budget for activations was made for packed rows.
            layers = round(layers * count / padded_count)
        policy.adapters.activate(adapter, dropout)
        with torch.set_grad_enabled(saved_layers is not None), policy.checkpointing(layers):
            self.hidden = packed_hidden(policy, rows) if is_packed else padded_hidden(policy, rows)

    def _chunks(self, targets: Targets) -> Iterator[slice]:
        size = max(1, MAX_LOGITS // self.policy.head.weight.shape[0])
        return (slice(first, first + size) for first in range(0, len(targets.rows), size))

    def _log_probs(self, targets: Targets, chunk: slice, hidden: torch.Tensor) -> torch.Tensor:
        logits = self.policy.logits(hidden)
        allowed = None if targets.masks is None else unpack_masks(targets.masks[chunk], logits.shape[1])
        return targets.distribution.log_probs(logits, allowed, targets.tokens[chunk])

    @torch.no_grad()
    def score(self, targets: Targets) -> torch.Tensor:
        """Returns the log-prob of each target and the entropy at its row, [targets, 2]."""
        self.targets = targets
        scores = torch.empty(len(targets.rows), 2, device=self.policy.device)
        for chunk in self._chunks(targets):
            log_probs = self._log_probs(targets, chunk, self.hidden.index_select(0, targets.rows[chunk]))
            scores[chunk, 0] = log_probs.gather(1, targets.tokens[chunk, None])[:, 0]
            scores[chunk, 1] = -(log_probs.exp() * log_probs).sum(-1)
        return scores

    def backward(self, logprob_grads: torch.Tensor) -> torch.Tensor:
        """Returns the gradient of the adapter's parameters as one vector. The logits are recomputed in chunks."""
        assert self.adapter is not None and self.targets is not None
        # Checkpointed layers are recomputed, and sampling may have used another adapter in the meantime.
        self.policy.adapters.activate(self.adapter, self.dropout)
        hidden_grads = torch.zeros_like(self.hidden, dtype=torch.float32)
        for chunk in self._chunks(self.targets):
            rows = self.targets.rows[chunk]
            hidden = self.hidden.detach().index_select(0, rows).requires_grad_()
            chosen = self._log_probs(self.targets, chunk, hidden).gather(1, self.targets.tokens[chunk, None])[:, 0]
            [grads] = torch.autograd.grad(chosen, hidden, logprob_grads[chunk])
            hidden_grads.index_add_(0, rows, grads.float())
        # An expert that no token was routed to has a gradient of zero.
        all_grads = torch.autograd.grad(
            self.hidden, self.adapter.parameters, hidden_grads.to(self.hidden.dtype), materialize_grads=True
        )
        return torch.cat([one.reshape(-1) for one in all_grads])
