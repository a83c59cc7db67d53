"""Finds the parts of a model that training leaves unchanged although the user would expect otherwise."""

import contextlib
from typing import Any

import torch

from .adapters import Adapter
from .loading import adaptable_linears, unsupported
from .policy import Policy

# If the layers that LoRA can adapt have less than this share of the decoder's matrices, the user is told.
MIN_ADAPTABLE_SHARE = 0.5


def lost_by_peft(model: Any, paths: list[str]) -> list[str]:
    """Returns the layers whose LoRA weights PEFT wouldn't load.

    PEFT renames an adapter's tensors by the rules for the model's checkpoint. Some rules also match a name that is
    already correct, and PEFT then skips that tensor.
    """
    try:
        from peft import LoraConfig
        from peft.utils.transformers_weight_conversion import convert_peft_adapter_state_dict_for_transformers
    except ImportError:
        # Older versions rename nothing.
        return []

    names = {path: f"base_model.model.{path}.lora_B.weight" for path in paths}
    tensors = {name: torch.zeros(1, 1) for name in names.values()}
    loaded = convert_peft_adapter_state_dict_for_transformers(model, LoraConfig(target_modules=paths), tensors)
    return [path for path, name in names.items() if name not in loaded]


def freeze_lost_layers(policy: Policy, paths: list[str]) -> list[str]:
    """Keeps the adapter the same in Tina and in PEFT, and returns a warning if that affects any layer.

    These layers stay in the adapter with a B of zero, so that its tensors don't depend on the version of PEFT. One that
    has been trained before goes on training.
    """
    try:
        lost = lost_by_peft(policy.model, paths)
    except Exception as error:  # noqa: BLE001
        # The function is internal to PEFT, and fails if that is too old for the installed transformers.
        return [f"Tina can't check that PEFT will load all of the adapter's layers ({error}); upgrade PEFT"]

    policy.frozen.update(lost)
    if not lost:
        return []
    warning = (
        f"PEFT wouldn't load {len(lost)} of the adapter's {len(paths)} layers, such as `{lost[0]}`, because it renames "
        "their tensors. So a new adapter isn't trained there. A newer PEFT may have fixed this"
    )
    return [warning]


def check_trainable(policy: Policy, adapter: Adapter) -> None:
    if all(path in policy.frozen and not lora.b.any() for path, lora in adapter.weights.items()):
        raise unsupported(policy.model.config, "PEFT would rename all tensors of its adapter, and load none of them")


@torch.no_grad()
def used_layers(policy: Policy) -> list[Any]:
    """Returns the layers that a text passes through. Some models have their encoders inside the decoder."""
    used: dict[int, Any] = {}

    def record(layer: Any, _inputs: object, _output: object) -> None:
        used[id(layer)] = layer

    with contextlib.ExitStack() as hooks:
        for layer in policy.layers:
            hooks.enter_context(layer.register_forward_hook(record))
        policy.run(policy.tensor([[5, 9]]))
    return list(used.values())


def coverage_warnings(policy: Policy) -> list[str]:
    """Says if most weights are beyond LoRA's reach, or some layers beyond a text's. The model must have no adapter."""
    model, warnings = policy.model, []
    weights = {id(weight): weight for layer in used_layers(policy) for weight in layer.parameters() if weight.dim() > 1}
    linears = {linear["path"]: id(model.get_submodule(linear["path"]).weight) for linear in adaptable_linears(model)}

    if unused := [path for path, weight in linears.items() if weight not in weights]:
        warnings.append(
            f"text doesn't pass through {len(unused)} of the {len(linears)} layers that LoRA can adapt, such as "
            f"`{unused[0]}`, so training doesn't change them"
        )

    total = sum(weight.numel() for weight in weights.values())
    others = {key: weights[key].numel() for key in weights.keys() - linears.values()}
    if sum(others.values()) > (1 - MIN_ADAPTABLE_SHARE) * total:
        sizes = {name: others.get(id(weight), 0) for name, weight in model.named_parameters()}
        warnings.append(
            f"LoRA adapts only linear layers, so {sum(others.values()) / total:.0%} of the weights in this model's "
            f"decoder layers get no adapter, such as `{max(sizes, key=lambda name: sizes[name])}`"
        )
    return warnings
