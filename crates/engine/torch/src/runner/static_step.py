"""One decoding step on a preallocated KV cache, through the cache and attention interfaces of transformers.

Its `StaticCache` writes all rows at one position, whereas the rows of a continuous batch differ in length. Here a token
at position p is stored in column p modulo the layer's width, so a sliding window is a ring buffer.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
import transformers
from transformers.cache_utils import Cache, DynamicLayer

from .loading import text_decoder
from .policy import Policy, masked_score

# The rows have no common length, so the cache states one that is plainly wrong. The logits of a model that computes
# anything from it then differ even for the short texts of the probe.
STATED_LENGTH = 1 << 20


class PreallocatedLayer(DynamicLayer):  # type: ignore[misc]
    is_compileable = True

    def __init__(
        self, keys: torch.Tensor, values: torch.Tensor, window: int | None, positions: torch.Tensor, width: int
    ) -> None:
        """All positions are below `width`."""
        super().__init__()
        self.keys, self.values = keys, values
        self.positions, self.width = positions, width
        self.is_sliding = window is not None
        self.is_initialized = True

    def update(self, keys: torch.Tensor, values: torch.Tensor, *_: Any, **__: Any) -> tuple[torch.Tensor, torch.Tensor]:
        rows = torch.arange(keys.shape[0], device=keys.device)
        columns = self.positions % self.keys.shape[2]
        self.keys[rows, :, columns] = keys[:, :, 0].to(self.keys.dtype)
        self.values[rows, :, columns] = values[:, :, 0].to(self.values.dtype)
        return self.keys, self.values

    def get_mask_sizes(self, *_: Any, **__: Any) -> tuple[int, int]:
        """A mask's rule may look positions up in a table, whose length is the sum of these two."""
        return self.keys.shape[2], self.width - self.keys.shape[2]

    def get_seq_length(self) -> int:
        return STATED_LENGTH


def additive_mask(
    kv_length: int, mask_function: Callable[..., torch.Tensor], attention_mask: torch.Tensor, dtype: Any, **_: Any
) -> torch.Tensor:
    """Evaluates the model's own rule, such as a sliding window, at each row's position. Returns [rows, 1, 1, keys]."""
    device = attention_mask.device
    rows = torch.arange(attention_mask.shape[0], device=device)[:, None]
    query_positions = attention_mask.sum(-1, keepdim=True) - 1
    # A column that hasn't been written yet gets a negative position.
    key_positions = query_positions - (query_positions - torch.arange(kv_length, device=device)) % kv_length

    visible = (key_positions >= 0) & mask_function(rows, torch.zeros_like(rows), query_positions, key_positions)
    return torch.zeros_like(visible, dtype=dtype).masked_fill(~visible, masked_score(dtype))[:, None, None]


def grouped(values: torch.Tensor, kv_heads: int) -> torch.Tensor:
    """Maps [rows, heads, 1, n] to [rows, KV heads, group, n]. A group's heads then attend like tokens of one head."""
    if values.shape[1] == 1:
        return values
    return values.reshape(values.shape[0], kv_heads, values.shape[1] // kv_heads, values.shape[3])


def fused_attention(
    _module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor,
    scaling: float | None = None,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    kv_heads = key.shape[1]
    output = torch.nn.functional.scaled_dot_product_attention(
        grouped(query, kv_heads), key, value, attn_mask=grouped(attention_mask, kv_heads), scale=scaling
    )
    return output.reshape(query.shape[0], 1, query.shape[1], value.shape[3]), None


def unfused_attention(
    _module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor,
    scaling: float | None = None,
    softcap: float | None = None,
    s_aux: torch.Tensor | None = None,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Serves the models that SDPA can't: those with capped scores, or with attention sinks (`s_aux`)."""
    kv_heads = key.shape[1]
    scores = grouped(query, kv_heads) @ key.transpose(2, 3) * (query.shape[3] ** -0.5 if scaling is None else scaling)
    if softcap is not None:
        scores = (scores / softcap).tanh() * softcap
    scores = (scores + grouped(attention_mask, kv_heads)).float()

    weights = scores.softmax(-1)
    if s_aux is not None:
        weights = weights * (scores.logsumexp(-1, keepdim=True) - s_aux.view(kv_heads, -1, 1)).sigmoid()
    output = weights.to(value.dtype) @ value
    return output.reshape(query.shape[0], 1, query.shape[1], value.shape[3]), None


# These take the place of the implementation that the model was loaded with.
ATTENTION = {"sdpa": fused_attention, "eager": unfused_attention}
for replaced, function in ATTENTION.items():
    transformers.AttentionInterface.register(f"static_{replaced}", function)
    transformers.AttentionMaskInterface.register(f"static_{replaced}", additive_mask)


class StaticStep:
    def __init__(self, policy: Policy) -> None:
        """Fails for a model that would compute its own positions or attention, which assume rows of one length."""
        self.policy = policy
        decoder = text_decoder(policy.model)
        if not policy.takes_positions or not decoder._can_set_attn_implementation():
            raise TypeError("the model doesn't take positions, or doesn't use the attention interface")

        modules = [module for module in decoder.modules() if hasattr(module, "config")]
        self.configs = list({id(module.config): module.config for module in modules}.values())
        self.implementation = decoder.config._attn_implementation
        if self.implementation not in ATTENTION:
            raise TypeError(f"the model's attention is {self.implementation}")

    @contextlib.contextmanager
    def attention(self) -> Iterator[None]:
        """`logits` needs this context. Prefill and training keep the model's own attention."""
        originals = [config._attn_implementation for config in self.configs]
        for config in self.configs:
            config._attn_implementation = f"static_{self.implementation}"
        try:
            yield
        finally:
            for config, original in zip(self.configs, originals, strict=True):
                config._attn_implementation = original

    def logits(
        self, inputs: torch.Tensor, columns: torch.Tensor, tensors: list[torch.Tensor], windows: list[int | None]
    ) -> torch.Tensor:
        """Returns [rows, vocab]. A step may be repeated, because it then writes the same keys and values again.

        `inputs` has each row's token and position, and `columns` counts up to the cache's width. `tensors` has the
        keys and then the values of each layer.
        """
        positions = inputs[:, 1]
        layers = [
            PreallocatedLayer(tensors[2 * index], tensors[2 * index + 1], window, positions, columns.shape[0])
            for index, window in enumerate(windows)
        ]
        output = self.policy.model(
            input_ids=inputs[:, :1],
            position_ids=positions[:, None],
            attention_mask=columns <= positions[:, None],
            use_cache=True,
            **{self.policy.cache_argument: Cache(layers=layers)},
        )
        return output.logits[:, -1]
