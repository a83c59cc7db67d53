"""Merges an adapter into a model object's weights without rounding its update away.

An update at a low learning rate is far below the spacing of 16-bit weights, so rounding to nearest would restore the
base model. Like `tina export`, this module rounds stochastically, which keeps the update on average.
"""

from __future__ import annotations

import functools
import math
import zlib
from typing import Any

import torch

from tina_rl._binary import LostUpdateError, UnsupportedError

# These are the limits of `tina export`, in crates/engine/model/src/retention.rs.
_MAX_BIAS = 0.1
_MAX_NOISE = 50.0
_HALF_TYPES = (torch.bfloat16, torch.float16)
# Matrices are rounded in slices of rows, so that the temporary tensors stay small.
_SLICE_ROWS = 256


class Rounder:
    """Rounds the matrices of one merge, and measures how much of the update they keep."""

    def __init__(self) -> None:
        self._update_squared = 0.0
        self._error_squared = 0.0
        self._error_dot_update = 0.0

    @torch.no_grad()
    def round(self, name: str, base: Any, merged: Any, dtype: Any) -> Any:
        """Converts `merged` from float32 to `dtype`. The weight's name is the seed, so the result is reproducible."""
        if dtype not in _HALF_TYPES:
            return merged.to(dtype)

        generator = torch.Generator(merged.device).manual_seed(zlib.crc32(name.encode()))
        result = torch.empty_like(merged, dtype=dtype)
        for first in range(0, len(merged), _SLICE_ROWS):
            rows = slice(first, first + _SLICE_ROWS)
            rounded = _round_stochastically(merged[rows], dtype, generator)
            result[rows] = rounded

            update = (merged[rows] - base[rows]).flatten()
            error = (rounded - merged[rows]).flatten()
            self._update_squared += float(update @ update)
            self._error_squared += float(error @ error)
            self._error_dot_update += float(error @ update)
        return result

    def check_update_is_kept(self) -> None:
        if self._update_squared == 0:
            return
        bias = self._error_dot_update / self._update_squared
        noise = math.sqrt(self._error_squared / self._update_squared)
        if abs(bias) > _MAX_BIAS or noise > _MAX_NOISE:
            raise LostUpdateError(
                f"16-bit weights are too coarse for this adapter's small update ({1 + bias:.0%} kept, with rounding "
                f"noise of {noise:.0f} times its norm), so the merged model wouldn't answer like the trained one. "
                "Load the model with dtype='float32', or use `tina export --dtype f32` on trainer.run_dir"
            )


def _round_stochastically(values: Any, dtype: Any, generator: Any) -> Any:
    """Returns float32 values that `dtype` represents exactly."""
    limits = torch.finfo(dtype)
    leading_power_of_two = (values.view(torch.int32) & 0x7F80_0000).view(torch.float32)
    # Some devices flush a subnormal spacing to zero.
    smallest = max(limits.tiny * limits.eps, torch.finfo(torch.float32).tiny)
    spacing = (leading_power_of_two * limits.eps).clamp_(min=smallest)

    position = values / spacing
    below = position.floor()
    uniform = torch.rand(values.shape, generator=generator, dtype=torch.float32, device=values.device)
    return (below + (uniform < position - below)) * spacing


def patch_merge_and_unload(model: Any) -> None:
    """Makes `merge_and_unload` of this PEFT model round stochastically. Other models are not affected."""
    tuner = model.base_model
    # Unlike a closure, a partial function follows the model into a deep copy or a pickle.
    vars(tuner)["merge_and_unload"] = functools.partial(_merge_and_unload, tuner)


def _merge_and_unload(tuner: Any, *args: Any, **kwargs: Any) -> Any:
    if getattr(tuner.model, "is_quantized", False):
        raise UnsupportedError(
            "PEFT would quantize the merged weights again, which removes a small update. Use `tina export` on "
            "trainer.run_dir, or save the adapter unmerged"
        )

    layers = {name: layer for name, layer in tuner.model.named_modules() if hasattr(layer, "get_delta_weight")}
    _check_merge(layers, kwargs.get("adapter_names"))
    rounder = Rounder()
    for name, layer in layers.items():
        vars(layer)["merge"] = functools.partial(_merge_layer, layer, f"{name}.weight", rounder)
    try:
        return type(tuner).merge_and_unload(tuner, *args, **kwargs)
    finally:
        for layer in layers.values():
            del vars(layer)["merge"]


@torch.no_grad()
def _check_merge(layers: dict[str, Any], adapter_names: list[str] | None) -> None:
    """Rounds copies of the merged weights first, because PEFT discards the adapter as it merges."""
    rounder = Rounder()
    for name, layer in layers.items():
        base = layer.get_base_layer().weight.data
        if base.dtype not in _HALF_TYPES:
            continue
        merged = base.float()
        for adapter in adapter_names or layer.active_adapters:
            if adapter in layer.lora_A and adapter not in layer.merged_adapters:
                merged += layer.get_delta_weight(adapter).float()
        rounder.round(f"{name}.weight", base, merged, base.dtype)
    rounder.check_update_is_kept()


def _merge_layer(layer: Any, name: str, rounder: Rounder, /, *args: Any, **kwargs: Any) -> None:
    """Lets PEFT merge one layer in float32, and rounds the result once."""
    weight = layer.get_base_layer().weight
    base = weight.data
    if base.dtype in _HALF_TYPES:
        weight.data = base.float()
    try:
        type(layer).merge(layer, *args, **kwargs)
    finally:
        weight.data = rounder.round(name, base, weight.data, base.dtype)
