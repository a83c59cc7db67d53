"""Runs any causal language model of transformers, with its LM head as a separate step."""

import contextlib
import functools
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from . import fp16
from .adapters import Adapters
from .loading import decoder_layers, largest_size, lm_head, unsupported

# The name of the cache depends on the model and on the version of transformers.
CACHE_ARGUMENTS = ("cache", "cache_params", "past_key_values")


@dataclass
class Output:
    # The input of the LM head, [batch, tokens, hidden].
    hidden: torch.Tensor
    # The logits of each row's last token, [batch, vocab].
    last_logits: torch.Tensor
    cache: Any


def query_size(model: Any) -> int:
    """Returns the size of a token's queries in all heads of a layer."""
    size = largest_size(model.config, "num_attention_heads", 0) * largest_size(model.config, "head_dim", 0)
    return size or int(lm_head(model).weight.shape[1])


def masked_score(dtype: torch.dtype) -> float:
    """Returns what an additive attention mask hides a key with. Real scores can exceed the range of fp16."""
    return -torch.inf if dtype is torch.float16 else torch.finfo(dtype).min


class Policy:
    def __init__(self, model: Any, device: torch.device) -> None:
        self.model = model.eval().requires_grad_(False)
        self.device = device
        self.head = lm_head(model)
        self.layers = list(decoder_layers(model).values())
        self.layer_weights = sum(weight.numel() for layer in self.layers for weight in layer.parameters())
        self.query_size = query_size(model)
        self.adapters = Adapters(model)
        # These layers of an adapter get no gradient as long as their B is zero (`coverage.py`).
        self.frozen: set[str] = set()
        arguments = inspect.signature(model.forward).parameters
        # The probe turns this off if the model doesn't count its positions from 0.
        self.takes_positions = "position_ids" in arguments
        self.cache_argument = next((name for name in CACHE_ARGUMENTS if name in arguments), CACHE_ARGUMENTS[-1])
        # Whether the model scales or caps what its head returns. The probe finds out.
        self.transforms_logits = True
        # Whether a layer computes the same when it is called again. The probe finds out.
        self.can_checkpoint = True
        # What attention saves for the backward pass, for each query and key in all layers. It is 0 if it is fused.
        self.score_bytes = 0
        self.is_fp16 = model.dtype is torch.float16
        self.loss_scale = fp16.LossScale()

    def check_overflow(self, values: torch.Tensor) -> None:
        """Waits for the device in fp16. In other types, Rust reports values that aren't finite."""
        if self.is_fp16 and not fp16.is_finite(values):
            raise fp16.Overflow

    def tensor(self, values: Any, dtype: torch.dtype = torch.long) -> torch.Tensor:
        return self.upload(torch.tensor(values, dtype=dtype))

    def upload(self, values: torch.Tensor) -> torch.Tensor:
        """Doesn't wait for the device, except on MPS, which could read the source after it was freed."""
        if self.device.type == "cuda":
            values = values.pin_memory()
        return values.to(self.device, non_blocking=self.device.type != "mps")

    def run(
        self,
        tokens: torch.Tensor,
        positions: torch.Tensor | None = None,
        mask: torch.Tensor | None = None,
        cache: Any = None,
        use_cache: bool = False,
    ) -> Output:
        """Computes the head only for the last token, because the logits of all tokens may not fit into memory."""
        inputs = {"input_ids": tokens, "attention_mask": mask, "use_cache": use_cache}
        if self.takes_positions:
            inputs["position_ids"] = positions
        if cache is not None:
            inputs[self.cache_argument] = cache
        captured = []

        def keep_last_token(_: Any, arguments: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
            captured.append(arguments[0])
            return (arguments[0][:, -1:].detach(),)

        with self.head.register_forward_pre_hook(keep_last_token):
            output = self.model(**inputs)
        if len(captured) != 1:
            raise unsupported(self.model.config, "it doesn't compute its logits with one call of its LM head")
        return Output(captured[0], output.logits[:, -1], getattr(output, self.cache_argument, None))

    def logits(self, hidden: torch.Tensor) -> torch.Tensor:
        """Maps [rows, hidden] to [rows, vocab]."""
        if not self.transforms_logits:
            return self.head(hidden)
        # Only the model knows its transformation. So it runs on one token, and its head gets these rows instead.
        with self.head.register_forward_pre_hook(lambda *_: (hidden[None],)):
            return self.model(input_ids=self.tensor([[0]]), use_cache=False).logits[0]

    @contextlib.contextmanager
    def checkpointing(self, saved_layers: int) -> Iterator[None]:
        """Checkpoints all but the last `saved_layers` layers. That of transformers would also turn on dropout."""
        layers = self.layers[: max(0, len(self.layers) - saved_layers)] if self.can_checkpoint else []
        own_forwards = {layer: layer.forward for layer in layers if "forward" in vars(layer)}
        for layer in layers:
            layer.forward = functools.partial(checkpoint, layer.forward, use_reentrant=False)
        try:
            yield
        finally:
            # The compiled decoding step guards on the attribute's absence, so assigning the method would recompile it.
            for layer in layers:
                del layer.forward
            for layer, forward in own_forwards.items():
                layer.forward = forward
