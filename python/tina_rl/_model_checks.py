"""Finds what a script has done to a model object that Tina's own copy of the model wouldn't reflect.

This module is imported only if there is such an object, so it can rely on PyTorch.
"""

from __future__ import annotations

import functools
import inspect
import math
import sys
from pathlib import Path
from typing import Any

import torch

from tina_rl._binary import UnsupportedError

# This many values of each weight are enough to notice that a script has rescaled, averaged or reloaded it.
_SAMPLES_PER_WEIGHT = 16
_LIBRARY_FOLDERS = {"site-packages", "dist-packages", "transformers_modules"}
_LIBRARIES = {"accelerate", "peft", "tina_rl", "torch", "transformers", "trl"}


def check_computation(model: Any) -> None:
    """Refuses hooks and layers that the script has written, because Tina never runs them."""
    for name, module in model.named_modules():
        place = f"model.{name}".rstrip(".")
        if _is_from_script(module.forward):
            raise UnsupportedError(
                f"the script replaces {place}.forward, but Tina computes the model outside the script; use TRL for a "
                "changed architecture"
            )
        hooks = (module._forward_hooks, module._forward_pre_hooks, module._backward_hooks, module._backward_pre_hooks)
        if any(_is_from_script(hook) for kind in hooks for hook in kind.values()):
            raise UnsupportedError(
                f"the script has a hook on {place}, which Tina would never call; remove it during training"
            )
    for name, weight in model.named_parameters():
        if any(map(_is_from_script, (weight._backward_hooks or {}).values())):
            raise UnsupportedError(f"the script has a gradient hook on {name}, which Tina would never call; remove it")


def check_adapter_is_trainable(model: Any) -> None:
    """Refuses a PEFT model unless exactly its active adapter is trainable, and is applied as its config says."""
    adapter, config = model.active_adapter, model.active_peft_config
    for name, weight in model.named_parameters():
        if ".lora_" not in name and weight.requires_grad:
            raise UnsupportedError(
                f"{name} has requires_grad=True, but Tina trains only LoRA adapters; freeze it, or train it with TRL"
            )
        if ".lora_" in name and f".{adapter}." in name and not weight.requires_grad:
            raise UnsupportedError(
                f"{name} has requires_grad=False, but Tina trains the whole adapter. Load an adapter with "
                "is_trainable=True, and choose a new adapter's layers with target_modules or layers_to_transform"
            )
    scale = config.lora_alpha / (math.sqrt(config.r) if config.use_rslora else config.r)
    for name, module in model.named_modules():
        if adapter in getattr(module, "lora_A", ()) and not math.isclose(module.scaling[adapter], scale):
            raise UnsupportedError(f"the script has changed the adapter's scaling in {name}; set lora_alpha instead")


def check_layers_are_trainable(model: Any) -> None:
    """Refuses a model without an adapter unless the layers that Tina's adapter changes are all trainable."""
    embeddings = [module for module in model.modules() if isinstance(module, torch.nn.Embedding)]
    untouched = {id(module.weight) for module in (*embeddings, model.get_output_embeddings()) if module is not None}
    for name, weight in model.named_parameters():
        if weight.ndim > 1 and id(weight) not in untouched and not weight.requires_grad:
            raise UnsupportedError(
                f"{name} is frozen (requires_grad=False), but Tina trains an adapter on all linear layers and nothing "
                "else. To train some of these layers, pass a peft_config with target_modules or layers_to_transform"
            )


def sample_weights(model: Any) -> dict[str, list[float]]:
    """Returns a few values of every weight, which is cheap enough to compare before each step."""
    samples = {}
    for name, weight in model.named_parameters():
        if weight.is_floating_point() and not weight.is_meta:
            values = weight.detach().flatten()
            # An odd stride doesn't stay within one column.
            samples[name] = values[:: len(values) // _SAMPLES_PER_WEIGHT | 1].nan_to_num().tolist()
    return samples


def _is_from_script(function: Any) -> bool:
    while isinstance(function, functools.partial):
        function = function.func
    # The code's own globals say where it was written, whatever name a decorator has copied onto it.
    names = getattr(function.__func__ if inspect.ismethod(function) else function, "__globals__", None)
    return _is_script_module(names.get("__name__", "") if names else type(function).__module__)


@functools.cache
def _is_script_module(name: str) -> bool:
    package = name.partition(".")[0]
    if package in _LIBRARIES or package in sys.stdlib_module_names:
        return False
    file = getattr(sys.modules.get(name), "__file__", None) or ""
    return name == "__main__" or _LIBRARY_FOLDERS.isdisjoint(Path(file).parts)
