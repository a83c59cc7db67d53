"""Finds out which shortcuts a loaded model allows, by comparing each with its plain forward pass.

transformers has hundreds of architectures, and a list of those that take a custom mask or a merged cache would be wrong
with each release. A shortcut that fails here only costs speed.

The comparisons are computed in f32, whatever the type of the weights. In bf16, another order of summation can change
the logits of a real model as much as a wrong context does.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from . import devices, fp16
from .batch import is_mergeable
from .loading import layer_configs, unsupported
from .policy import Policy
from .sampling import Batching, Continuation, Sampler
from .training import Rows, Segment, packed_hidden, padded_hidden

# The texts are short, so that a wrong context changes their logits much. They need a vocabulary of only 16 tokens.
TEXTS = [[5, 9, 12, 7, 14, 6, 11], [5, 9, 13, 8, 10, 15]]
# The texts share their first two tokens.
ROWS = Rows(TEXTS[0] + TEXTS[1][2:], [*range(7), *range(2, 6)], [Segment(0, 7, []), Segment(7, 4, [[0, 2]])])
# The largest error of the logits that rounding explains, relative to their spread.
TOLERANCES = {torch.float32: 1e-3, torch.bfloat16: 0.08, torch.float16: 0.08}
# If most rows of logits in fp16 are further than this from those in f32, a value has left the range of fp16.
# Rounding alone moves those of SmolLM2-360M by 0.1.
MAX_FP16_ERROR = 0.5
HALF_TYPES = (torch.bfloat16, torch.float16)
# What the user loses without each way to decode, by its value in `Batching`.
WITHOUT_BATCHING = {
    "static": "decoding can't use a preallocated cache, so each step copies the cache and isn't compiled",
    "merged": "this model's cache can't be merged, so only the completions of one prompt decode together",
    "separate": "this model's cache doesn't work, so each token is sampled from the whole text, which is slow",
}
WITHOUT_PACKING = "this model can't pack sequences, so training computes a shared prompt once for each completion"
WITHOUT_CHECKPOINTING = "this model's layers can't be checkpointed, so training may run out of memory"


@dataclass
class Abilities:
    batching: Batching
    # The most rows that a packed training pass may have. It is 0 if the model can't pack sequences.
    max_packed: int
    # The memory that the backward pass needs for one token, in all layers and without LoRA.
    activation_bytes: int
    # There is one for each shortcut that isn't used, with the reason.
    warnings: list[str]


def widened(value: Any) -> Any:
    """Replaces bf16 and fp16 by f32, in tensors and as a type."""
    if isinstance(value, torch.Tensor):
        return value.float() if value.dtype in HALF_TYPES else value
    if type(value) in (list, tuple):
        return type(value)(widened(member) for member in value)
    return torch.float32 if isinstance(value, torch.dtype) and value in HALF_TYPES else value


class ComputeInF32(TorchFunctionMode):
    """Converts the operands of each operation, so only the weights that are in use exist twice."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        # These read an attribute or a part of a weight, for which it needn't be converted whole.
        if getattr(func, "__name__", "") in ("__get__", "__getitem__", "embedding"):
            return widened(func(*args, **kwargs))
        return widened(func(*widened(args), **{name: widened(value) for name, value in kwargs.items()}))


def plain_pass(policy: Policy, texts: list[list[int]]) -> torch.Tensor:
    return policy.model(input_ids=policy.tensor(texts), use_cache=False).logits


def plain_logits(policy: Policy) -> list[torch.Tensor]:
    return [plain_pass(policy, [text])[0].float() for text in TEXTS]


def summary(error: Exception) -> str:
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line}"


def relative_errors(found: torch.Tensor, expected: torch.Tensor) -> torch.Tensor:
    """Returns the error of each row of logits, relative to its spread."""
    found, expected = found.float(), expected.float()
    spread = (expected - expected.mean(-1, keepdim=True)).norm(dim=-1)
    error = (found - expected).norm(dim=-1)
    return torch.where(error == 0, 0.0, error / spread)


class Reference:
    """The plain forward pass in the most precise type that the model runs in."""

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.is_widened = policy.model.dtype is not torch.float32
        self.dtype = torch.float32
        try:
            with self.precision():
                self.logits = plain_logits(policy)
        except Exception as error:
            if devices.is_out_of_memory(error):
                raise
            # Some optional kernels, such as those for linear attention, take only 16 bits.
            self.is_widened, self.dtype = False, policy.model.dtype
            self.logits = plain_logits(policy)

    @contextlib.contextmanager
    def precision(self) -> Iterator[None]:
        with ComputeInF32() if self.is_widened else contextlib.nullcontext():
            yield

    def difference(self, found: torch.Tensor, expected: torch.Tensor) -> str | None:
        """Describes a difference that rounding doesn't explain."""
        error = float(relative_errors(found, expected).max())
        if error <= TOLERANCES[self.dtype]:
            return None
        name = "f32" if self.dtype is torch.float32 else "16 bits, which may be mere rounding"
        return f"the logits differ by {error:.1%} in {name}"

    def objection(self, shortcut: Callable[[], torch.Tensor], expected: torch.Tensor) -> str | None:
        """Returns the reason not to use a shortcut, if there is one."""
        try:
            # The model's own type may have other kernels, so the shortcut must run in that one too.
            if self.is_widened:
                logits = shortcut()
                self.policy.check_overflow(logits)
                if not logits.isfinite().all():
                    return "the logits are not finite"
            with self.precision():
                return self.difference(shortcut(), expected)
        except Exception as error:
            if devices.is_out_of_memory(error) or isinstance(error, fp16.Overflow):
                raise
            return summary(error)


def check_text_alone(policy: Policy) -> None:
    try:
        logits = plain_pass(policy, TEXTS[:1])
    except Exception as error:
        if devices.is_out_of_memory(error):
            raise
        reason = f"transformers can't compute its logits from text alone ({summary(error)})"
        raise unsupported(policy.model.config, reason) from error

    policy.check_overflow(logits)
    if not logits.isfinite().all():
        raise devices.Refusal('the model\'s logits are not finite on this device: try model.dtype = "f32"')


def check_fp16_range(policy: Policy, reference: Reference) -> None:
    """An overflow can leave the logits finite. For example, a norm that squares in fp16 then returns zeros."""
    logits = torch.cat(plain_logits(policy))
    policy.check_overflow(logits)
    # A healthy model can amplify rounding in single rows as much.
    if float(relative_errors(logits, torch.cat(reference.logits)).median()) > MAX_FP16_ERROR:
        raise fp16.Overflow


def check_causality(policy: Policy, reference: Reference) -> None:
    """Both passes have the same shape, so they use the same kernels."""
    first, second = TEXTS
    with reference.precision():
        one = plain_pass(policy, [first[:6], second])
        other = plain_pass(policy, [second, first[:0:-1]])
    policy.check_overflow(torch.cat([one, other]))
    if difference := reference.difference(one[0, :2], other[0, :2]):
        raise unsupported(
            policy.model.config,
            "its logits depend on later tokens or on other texts of a batch, "
            f"so it is no causal language model ({difference})",
        )


def counts_from_zero(policy: Policy, reference: Reference) -> bool:
    """RoBERTa's positions, for example, start after its padding token. Such a model must number them itself."""
    tokens, positions = policy.tensor(TEXTS[:1]), policy.tensor([range(len(TEXTS[0]))])
    return reference.objection(lambda: policy.run(tokens, positions).last_logits, reference.logits[0][-1:]) is None


def transforms_logits(policy: Policy) -> bool:
    """A cap leaves small logits unchanged, so large ones are compared. Both calls of the head have the same shape."""
    hidden = (padded_hidden(policy, ROWS) * 100).nan_to_num()
    return not torch.equal(policy.logits(hidden).float(), policy.head(hidden[None])[0].float())


def decoded_logits(policy: Policy, batching: Batching) -> torch.Tensor:
    """Returns the last logits of `TEXTS`. Their prompts are padded, and the second text joins a running batch."""
    first, second = TEXTS
    sampler = Sampler(policy, batching)
    sampler.add_prompts({0: first[:4], 1: second[:3]})
    prefilled = sampler.prompts[0].batch
    assert prefilled is not None
    if batching is Batching.MERGED and not is_mergeable(prefilled.cache):
        raise TypeError("the cache is of an unknown kind")
    sampler.advance(0, [Continuation(2, 0, first[4:5]), Continuation(3, 0, second[4:5])])
    sampler.advance(0, [Continuation(2, 0, first[5:6]), Continuation(4, 1, second[3:4])])
    last_of_first = sampler.advance(0, [Continuation(4, 1, second[4:5]), Continuation(2, 0, first[6:])])[1:]
    return torch.cat([last_of_first, sampler.advance(0, [Continuation(4, 1, second[5:])])])


def longest_full_attention(policy: Policy) -> int:
    """A custom mask replaces a sliding window, which the short texts of the probe can't show."""
    entries = [entry for config in layer_configs(policy.model.config) for entry in config.to_dict().items()]
    endings = ("window", "window_size", "chunk_size", "max_position_embeddings", "n_positions")
    limits = [value for name, value in entries if name.endswith(endings) and type(value) is int and value > 0]
    return min(limits, default=1 << 30)


def activation_bytes(policy: Policy) -> int:
    weights = {weight.untyped_storage().data_ptr() for weight in policy.model.parameters()}
    saved = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        # The tensor itself would form a cycle with the graph, which would then keep the weights alive for ever.
        return tensor.detach()

    # Recurrent layers pad a text to chunks of 64 tokens, so a shorter one would seem more expensive.
    length = min(64, longest_full_attention(policy))
    embedding = policy.model.get_input_embeddings()
    with (
        torch.enable_grad(),
        embedding.register_forward_hook(lambda _, __, output: output.requires_grad_().clone()),
        torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor),
    ):
        policy.run(policy.tensor([[5] * length]))
    return sum(size for address, size in saved.items() if address not in weights) // length


def embedding_gradient(policy: Policy, saved_layers: int) -> torch.Tensor | str:
    """Returns the gradient of a text's embeddings, or the reason why it can't be computed."""
    embedded = []

    def track(_module: Any, _inputs: Any, output: torch.Tensor) -> torch.Tensor:
        embedded.append(output.requires_grad_())
        return output.clone()

    try:
        with (
            torch.enable_grad(),
            policy.model.get_input_embeddings().register_forward_hook(track),
            policy.checkpointing(saved_layers),
        ):
            hidden = policy.run(policy.tensor(TEXTS[:1])).hidden
        # A plain sum of normalized values could have no gradient.
        weights = torch.arange(hidden.numel(), device=hidden.device).view(hidden.shape).cos().to(hidden.dtype)
        return torch.autograd.grad(hidden, embedded[0], weights)[0].float()
    except Exception as error:
        if devices.is_out_of_memory(error):
            raise
        return summary(error)


def checkpointing_objection(policy: Policy) -> str | None:
    """A layer that changes a shared state, such as a cache, computes something else in the backward pass."""
    expected = embedding_gradient(policy, len(policy.layers))
    # Without any gradient there is nothing to compare. Such a model may still be sampled.
    if isinstance(expected, str):
        return None
    found = embedding_gradient(policy, 0)
    if isinstance(found, str):
        return found

    # Both passes use the same kernels, so they needn't be computed in f32.
    difference = float((found - expected).norm() / expected.norm())
    return f"the gradients differ by {difference:.1%}" if difference > TOLERANCES[policy.model.dtype] else None


def choose_batching(policy: Policy, reference: Reference) -> tuple[Batching, list[str]]:
    """Returns the first way to decode that works, and a warning for each earlier one."""
    expected = torch.stack([logits[-1] for logits in reference.logits])
    warnings: list[str] = []
    for batching in Batching:
        objection = reference.objection(functools.partial(decoded_logits, policy, batching), expected)
        if objection is None:
            return batching, warnings
        if batching.value in WITHOUT_BATCHING:
            warnings.append(f"{WITHOUT_BATCHING[batching.value]} ({objection})")

    # There is no slower way to fall back on, so only a comparison in f32 may refuse the last one.
    if reference.dtype is torch.float32:
        raise unsupported(policy.model.config, f"sampling from it gives other logits than training ({objection})")
    return Batching.UNCACHED, warnings


@torch.no_grad()
def probe(policy: Policy) -> Abilities:
    check_text_alone(policy)
    reference = Reference(policy)
    if policy.is_fp16:
        check_fp16_range(policy, reference)
    check_causality(policy, reference)
    policy.transforms_logits = transforms_logits(policy)
    policy.takes_positions = policy.takes_positions and counts_from_zero(policy, reference)

    first, second = reference.logits
    expected = torch.cat([first, second[2:]])
    # Training has no slower way to fall back on, so only a comparison in f32 may refuse this one.
    if reference.dtype is torch.float32:
        objection = reference.objection(lambda: policy.logits(padded_hidden(policy, ROWS)), expected)
        if objection is not None:
            raise unsupported(policy.model.config, f"a padded batch changes its logits ({objection})")

    batching, warnings = choose_batching(policy, reference)
    max_packed = longest_full_attention(policy)
    if objection := reference.objection(lambda: policy.logits(packed_hidden(policy, ROWS)), expected):
        warnings.append(f"{WITHOUT_PACKING} ({objection})")
        max_packed = 0
    if objection := checkpointing_objection(policy):
        warnings.append(f"{WITHOUT_CHECKPOINTING} ({objection})")
        policy.can_checkpoint = False
    return Abilities(batching, max_packed, activation_bytes(policy), warnings)
