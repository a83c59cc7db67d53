"""The forward and backward pass over packed sequences. The loss is computed in Rust."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch

from . import fp16
from .adapters import Adapter
from .distribution import Distribution, unpack_masks
from .loading import unsupported
from .policy import Policy, masked_score
from .top_k import TopK, class_log_probs

# A chunk of logits has at most this many values.
MAX_LOGITS = 1 << 24
# This much padding of a text costs less than another pass of the model.
FREE_PADDING = 64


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
    mask.masked_fill_(~visible.tril().to(policy.device), masked_score(dtype))
    return policy.run(policy.tensor([rows.tokens]), policy.tensor([rows.positions]), mask[None, None]).hidden[0]


def padded_batches(rows: Rows) -> list[list[list[int]]]:
    """Groups the texts by length. The first text of a batch is its longest."""
    batches: list[list[list[int]]] = []
    for text in sorted(rows.texts(), key=len, reverse=True):
        width = len(batches[-1][0]) if batches else 0
        if batches and width - len(text) <= max(FREE_PADDING, width // 4):
            batches[-1].append(text)
        else:
            batches.append([text])
    return batches


def padded_hidden(policy: Policy, rows: Rows) -> torch.Tensor:
    """Computes each text by itself. Padding on the right can't affect a causal model, so it needs no mask."""
    outputs = []
    places: dict[int, int] = {}
    start = 0
    for texts in padded_batches(rows):
        width = len(texts[0])
        tokens = [[rows.tokens[row] for row in text] + [0] * (width - len(text)) for text in texts]
        outputs.append(policy.run(policy.tensor(tokens)).hidden.flatten(0, 1))
        for text in texts:
            places.update({row: start + position for position, row in enumerate(text)})
            start += width
    return torch.cat(outputs).index_select(0, policy.tensor([places[row] for row in range(len(rows.tokens))]))


@dataclass
class Work:
    """What a pass computes, padding included."""

    tokens: int
    # The size of a head's attention matrices.
    pairs: int

    @classmethod
    def packed(cls, rows: Rows) -> "Work":
        return cls(len(rows.tokens), len(rows.tokens) ** 2)

    @classmethod
    def padded(cls, rows: Rows) -> "Work":
        widths = [len(texts[0]) for texts in padded_batches(rows) for _ in texts]
        return cls(sum(widths), sum(width**2 for width in widths))

    @classmethod
    def planned(cls, rows: Rows) -> "Work":
        """Returns the shape for which Rust has planned the memory (`PassShape`)."""
        return cls(len(rows.tokens), sum(segment.length * len(segment.text_rows()) for segment in rows.segments))


def is_packing_cheaper(policy: Policy, rows: Rows) -> bool:
    """Compares the FLOPs of both passes: 4 for a token and a frozen weight, and 14 for a pair and a query's value."""
    token_flops = 4 * policy.layer_weights
    pair_flops = 14 * policy.query_size * len(policy.layers)
    packed, padded = Work.packed(rows), Work.padded(rows)
    # A fused kernel skips the upper half of a causal matrix, but no part of a matrix with a mask.
    padded_pairs = padded.pairs if policy.score_bytes else padded.pairs // 2
    packed_flops = packed.tokens * token_flops + packed.pairs * pair_flops
    return packed_flops < padded.tokens * token_flops + padded_pairs * pair_flops


def saved_score_bytes(policy: Policy, max_packed: int) -> int:
    """Measures `Policy.score_bytes`. PyTorch chooses a kernel by the device, the type, the heads and the mask."""
    # The length is a prime, so that no other dimension of a model equals it.
    length = 13
    rows = Rows([5] * length, list(range(length)), [Segment(0, length, [])])
    saved: dict[int, torch.UntypedStorage] = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        # A mask has the same shape, but no gradient.
        if tensor.shape[-2:] == (length, length) and tensor.requires_grad:
            saved[id(tensor.untyped_storage())] = tensor.untyped_storage()
        return tensor.detach()

    largest = 0
    for hidden in [padded_hidden, packed_hidden] if max_packed >= length else [padded_hidden]:
        saved.clear()
        with (
            torch.enable_grad(),
            policy.model.get_input_embeddings().register_forward_hook(lambda _, __, out: out.requires_grad_().clone()),
            torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor),
        ):
            hidden(policy, rows)
        largest = max(largest, sum(storage.nbytes() for storage in saved.values()))
    return largest // length**2


@dataclass
class Targets:
    rows: torch.Tensor
    tokens: torch.Tensor
    # The bitsets of the tokens that a grammar allows.
    masks: torch.Tensor | None
    distribution: Distribution
    top_k: TopK | None = None

    def allowed(self, chunk: slice, vocab_size: int) -> torch.Tensor | None:
        return None if self.masks is None else unpack_masks(self.masks[chunk], vocab_size)

    def min_temperature(self) -> float:
        own = self.distribution.temperature or 1.0
        return own if self.top_k is None else min(own, self.top_k.temperature)

    def grads_by_target(self, logprob_grads: torch.Tensor) -> torch.Tensor:
        """Puts the derivative for each target's own log-prob, and then those for its classes, into one row."""
        count = len(self.rows)
        if self.top_k is None:
            return logprob_grads[:, None]
        return torch.cat([logprob_grads[:count, None], logprob_grads[count:].view(count, self.top_k.k + 1)], 1)


def target_scores(targets: Targets, chunk: slice, logits: torch.Tensor, allowed: torch.Tensor | None) -> torch.Tensor:
    """Returns the log-prob and the entropy for each target of a chunk."""
    tokens = targets.tokens[chunk]
    log_probs = targets.distribution.log_probs(logits, allowed, tokens)
    entropies = -(log_probs.exp() * log_probs).sum(-1, keepdim=True)
    return torch.cat([log_probs.gather(1, tokens[:, None]), entropies], 1)


@dataclass
class PassInputs:
    """All that is needed to compute a pass again, with the same dropout."""

    rows: Rows
    adapter: Adapter | None
    dropout: float
    seed: int
    # This is None if there will be no backward pass.
    saved_layers: int | None
    targets: Targets | None = None


class Pass:
    """A forward pass, with what its backward pass needs."""

    def __init__(self, policy: Policy, inputs: PassInputs, max_packed: int) -> None:
        self.policy, self.inputs = policy, inputs
        self.is_packed = len(inputs.rows.tokens) <= max_packed and is_packing_cheaper(policy, inputs.rows)
        self.hidden = self._forward()

    def _forward(self) -> torch.Tensor:
        policy, inputs, rows = self.policy, self.inputs, self.inputs.rows
        layers = len(policy.layers)
        if inputs.saved_layers is not None:
            # Fewer layers are kept if each takes more memory than planned.
            planned = Work.planned(rows)
            work = Work.packed(rows) if self.is_packed else Work.padded(rows)
            growth = max(work.tokens / planned.tokens, work.pairs / planned.pairs if policy.score_bytes else 1)
            layers = round(inputs.saved_layers / growth)

        if inputs.dropout:
            torch.manual_seed(inputs.seed)
        policy.adapters.activate(inputs.adapter, inputs.dropout)
        with torch.set_grad_enabled(inputs.saved_layers is not None), policy.checkpointing(layers):
            hidden = packed_hidden(policy, rows) if self.is_packed else padded_hidden(policy, rows)
        policy.check_overflow(hidden)
        return hidden

    def _chunks(self, targets: Targets) -> Iterator[slice]:
        # With top-k classes, the logits go through two softmaxes, which need twice the memory.
        max_logits = MAX_LOGITS if targets.top_k is None else MAX_LOGITS // 2
        size = max(1, max_logits // self.policy.head.weight.shape[0])
        return (slice(first, first + size) for first in range(0, len(targets.rows), size))

    def _logits(self, hidden: torch.Tensor) -> torch.Tensor:
        logits = self.policy.logits(hidden)
        self.policy.check_overflow(logits)
        return logits

    def _log_probs(self, targets: Targets, chunk: slice, hidden: torch.Tensor) -> torch.Tensor:
        """Returns the log-probs that the loss depends on, in the layout of `Targets.grads_by_target`."""
        logits = self._logits(hidden).float()
        allowed = targets.allowed(chunk, logits.shape[1])
        tokens = targets.tokens[chunk]
        own = targets.distribution.log_probs(logits, allowed, tokens).gather(1, tokens[:, None])
        top_k = targets.top_k
        if top_k is None:
            return own

        assert top_k.tokens is not None
        return torch.cat([own, class_log_probs(top_k.scaled_logits(logits, allowed), top_k.tokens[chunk])], 1)

    @torch.no_grad()
    def logits(self, first: int, count: int) -> torch.Tensor:
        return self._logits(self.hidden[first : first + count])

    @torch.no_grad()
    def score(self, targets: Targets) -> torch.Tensor:
        """Returns the log-prob of each target and the entropy at its row, [targets, 2]."""
        self.inputs.targets = targets
        scores = torch.empty(len(targets.rows), 2, device=self.policy.device)
        for chunk in self._chunks(targets):
            logits = self._logits(self.hidden.index_select(0, targets.rows[chunk]))
            scores[chunk] = target_scores(targets, chunk, logits, targets.allowed(chunk, logits.shape[1]))
        return scores

    @torch.no_grad()
    def score_top_k(self, targets: Targets) -> torch.Tensor:
        """Returns each target's log-prob and entropy, its k tokens and its k + 1 log-probs, [targets, 2 k + 3]."""
        top_k = targets.top_k
        assert top_k is not None
        count, k, device = len(targets.rows), top_k.k, self.policy.device
        tokens = torch.empty(count, k, dtype=torch.long, device=device) if top_k.tokens is None else top_k.tokens

        results = torch.empty(count, 2 * k + 3, device=device)
        for chunk in self._chunks(targets):
            logits = self._logits(self.hidden.index_select(0, targets.rows[chunk]))
            allowed = targets.allowed(chunk, logits.shape[1])
            scores = target_scores(targets, chunk, logits, allowed)

            logits = top_k.scaled_logits(logits, allowed)
            if top_k.tokens is None:
                tokens[chunk] = logits.topk(k).indices
            # A vocabulary has at most 2^24 tokens, so their ids are exact in f32.
            results[chunk] = torch.cat([scores, tokens[chunk].float(), class_log_probs(logits, tokens[chunk])], 1)

        self.inputs.targets = replace(targets, top_k=replace(top_k, tokens=tokens))
        return results

    def backward(self, logprob_grads: torch.Tensor) -> torch.Tensor:
        """Returns the gradient of the adapter's parameters as one vector."""
        targets = self.inputs.targets
        assert targets is not None
        if not self.hidden.requires_grad:
            raise unsupported(self.policy.model.config, "PyTorch's autograd doesn't reach the adapter's layers")

        # Checkpointed layers are recomputed, and sampling may have used another adapter in the meantime.
        self.policy.adapters.activate(self.inputs.adapter, self.inputs.dropout)
        logprob_grads = targets.grads_by_target(logprob_grads)
        # A loss that isn't finite is no overflow of the model. The trainer skips its update, as in any type.
        if self.policy.is_fp16 and fp16.is_finite(logprob_grads):
            return self._scaled_backward(targets, logprob_grads)
        return self._adapter_grads(self._hidden_grads(targets, logprob_grads))

    def _scaled_backward(self, targets: Targets, logprob_grads: torch.Tensor) -> torch.Tensor:
        """Scales the gradients of the head and of the decoder separately, whatever the size of the loss."""
        # The gradient of a logit has a term for each derivative of its row, and is divided by the temperature.
        temperature = min(targets.min_temperature(), 1.0)
        head_scale = fp16.HEAD_SCALE * temperature / fp16.magnitude(logprob_grads.abs().sum(-1))
        hidden_grads = self._hidden_grads(targets, logprob_grads * head_scale)
        self.policy.check_overflow(hidden_grads)

        loss_scale = self.policy.loss_scale
        while True:
            scale = loss_scale.value / fp16.magnitude(hidden_grads)
            grads = self._adapter_grads(hidden_grads * scale)
            if fp16.is_finite(grads):
                loss_scale.count_finite_pass()
                return grads.div_(scale).div_(head_scale)

            loss_scale.back_off()
            # The backward pass has freed the activations. Retaining them would cost memory in every pass.
            self.hidden = self._forward()

    def _hidden_grads(self, targets: Targets, logprob_grads: torch.Tensor) -> torch.Tensor:
        """Returns the gradient of the head's input in f32. The logits are recomputed in chunks."""
        hidden_grads = torch.zeros_like(self.hidden, dtype=torch.float32)
        for chunk in self._chunks(targets):
            rows = targets.rows[chunk]
            hidden = self.hidden.detach().index_select(0, rows).requires_grad_()
            [grads] = torch.autograd.grad(self._log_probs(targets, chunk, hidden), hidden, logprob_grads[chunk])
            hidden_grads.index_add_(0, rows, grads.float())
        return hidden_grads

    def _adapter_grads(self, hidden_grads: torch.Tensor) -> torch.Tensor:
        adapter = self.inputs.adapter
        assert adapter is not None
        # An expert that no token was routed to has a gradient of zero.
        all_grads = torch.autograd.grad(
            self.hidden, adapter.parameters, hidden_grads.to(self.hidden.dtype), materialize_grads=True
        )
        grads = list(all_grads)
        for index, (path, lora) in enumerate(adapter.weights.items()):
            # While B is zero, so is the gradient of A.
            if path in self.policy.frozen:
                grads[2 * index + 1] = grads[2 * index + 1] * lora.b.detach().any()
        return torch.cat([one.reshape(-1) for one in grads])
