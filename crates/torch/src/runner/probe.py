"""Finds out which shortcuts a loaded model allows, by comparing each with its plain forward pass.

transformers has hundreds of architectures, and a list of those that take a custom mask or a merged cache would be wrong
with each release. A shortcut that fails here only costs speed.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass

import torch

from . import devices
from .batch import is_mergeable
from .policy import Policy
from .sampling import Batching, Continuation, Sampler
from .training import Rows, Segment, packed_hidden, padded_hidden

# The texts are short, so that a wrong context changes their logits much. They need a vocabulary of only 16 tokens.
TEXTS = [[5, 9, 12, 7, 14, 6, 11], [5, 9, 13, 8, 10, 15]]
# The largest error of the logits that rounding explains, relative to their spread.
TOLERANCES = {torch.float32: 1e-3, torch.bfloat16: 0.08}


@dataclass
class Abilities:
    batching: Batching
    # The most rows that a packed training pass may have. It is 0 if the model can't pack sequences.
    max_packed: int
    # The memory that the backward pass needs for one token, in all layers and without LoRA.
    activation_bytes: int


def agrees(policy: Policy, compute: Callable[[], torch.Tensor], expected: torch.Tensor) -> bool:
    try:
        error = (compute().float() - expected).norm(dim=-1)
    except Exception as problem:
        if devices.is_out_of_memory(problem):
            raise
        return False
    spread = (expected - expected.mean(-1, keepdim=True)).norm(dim=-1)
    return bool((error <= TOLERANCES[policy.model.dtype] * spread).all())


def decoded_logits(policy: Policy, batching: Batching) -> torch.Tensor:
    """Returns the last logits of `TEXTS`. Their prompts are padded, and the second text joins a running batch."""
    first, second = TEXTS
    sampler = Sampler(policy, batching)
    sampler.add_prompts({0: first[:4], 1: second[:3]})
    if batching is Batching.MERGED and not is_mergeable(sampler.prompts[0].batch.cache):
        raise TypeError("the cache is of an unknown kind")
    sampler.advance(0, [Continuation(2, 0, first[4:5]), Continuation(3, 0, second[4:5])])
    sampler.advance(0, [Continuation(2, 0, first[5:6]), Continuation(4, 1, second[3:4])])
    last_of_first = sampler.advance(0, [Continuation(4, 1, second[4:5]), Continuation(2, 0, first[6:])])[1:]
    return torch.cat([last_of_first, sampler.advance(0, [Continuation(4, 1, second[5:])])])


def longest_full_attention(policy: Policy) -> int:
    """A custom mask replaces a sliding window, which the short texts of the probe can't show."""
    config = policy.model.config.get_text_config(decoder=True).to_dict()
    endings = ("window", "window_size", "chunk_size", "max_position_embeddings", "n_positions")
    limits = [value for name, value in config.items() if name.endswith(endings) and type(value) is int and value > 0]
    return min(limits, default=1 << 30)


def activation_bytes(policy: Policy) -> int:
    weights = {weight.untyped_storage().data_ptr() for weight in policy.model.parameters()}
    saved = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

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


@torch.no_grad()
def probe(policy: Policy) -> Abilities:
    first, second = (policy.model(input_ids=policy.tensor([text])).logits[0].float() for text in TEXTS)
    if not torch.isfinite(first).all():
        raise devices.Refusal('the model\'s logits are not finite on this device: try model.dtype = "f32"')
    # The texts share their first two tokens.
    expected = torch.cat([first, second[2:]])
    segments = [Segment(0, 7, []), Segment(7, 4, [[0, 2]])]
    rows = Rows(TEXTS[0] + TEXTS[1][2:], [*range(7), *range(2, 6)], segments)
    hidden = padded_hidden(policy, rows)
    # A cap leaves small logits unchanged, so large ones are compared.
    policy.transforms_logits = not torch.equal(policy.logits(hidden * 100).float(), policy.head(hidden * 100).float())
    if not agrees(policy, lambda: torch.cat([policy.logits(hidden), second[:2]]), torch.cat([expected, first[:2]])):
        raise devices.Refusal(
            "this model's logits depend on later tokens or on other texts of a batch, so it is no causal language model"
        )
    can_pack = agrees(policy, lambda: policy.logits(packed_hidden(policy, rows)), expected)
    last = torch.stack([first[-1], second[-1]])
    cached = (Batching.MERGED, Batching.SEPARATE)
    working = (way for way in cached if agrees(policy, functools.partial(decoded_logits, policy, way), last))
    batching = next(working, Batching.UNCACHED)
    return Abilities(batching, longest_full_attention(policy) if can_pack else 0, activation_bytes(policy))
