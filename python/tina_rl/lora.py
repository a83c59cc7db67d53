"""LoRA settings. The trainers accept `peft.LoraConfig`, and this module's class where PEFT isn't installed."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, fields
from typing import Any

from tina_rl._binary import UnsupportedError

PROJECTIONS = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")
# Some models, such as Phi-3, store several projections as one layer.
_FUSED = {"qkv_proj": ("q_proj", "k_proj", "v_proj"), "gate_up_proj": ("gate_proj", "up_proj")}
_EMBEDDINGS = {"embed_tokens", "lm_head"}

# These fields are supported or have no effect. Any other one that is set turns on a variant of LoRA.
_KNOWN_FIELDS = {
    "auto_mapping",
    "base_model_name_or_path",
    "bias",
    "ensure_weight_tying",
    "exclude_modules",
    "fan_in_fan_out",
    "inference_mode",
    "init_lora_weights",
    "layers_pattern",
    "layers_to_transform",
    "lora_alpha",
    "lora_dropout",
    "megatron_core",
    "peft_type",
    "peft_version",
    "qalora_group_size",
    "r",
    "revision",
    "runtime_config",
    "target_modules",
    "task_type",
    "use_rslora",
}


@dataclass
class LoraConfig:
    """The commonly used fields of `peft.LoraConfig`, with its defaults."""

    r: int = 8
    lora_alpha: float = 8
    lora_dropout: float = 0.0
    target_modules: list[str] | str | None = None
    use_rslora: bool = False
    bias: str = "none"
    task_type: str | None = None
    use_dora: bool = False
    modules_to_save: list[str] | None = None


def check_supported(config: Any) -> None:
    if type(config).__name__ != "LoraConfig":
        raise UnsupportedError(f"Tina trains only LoRA adapters, so peft_config can't be a {type(config).__name__}")
    refused = [item.name for item in fields(config) if item.name not in _KNOWN_FIELDS and getattr(config, item.name)]
    if config.bias != "none":
        refused.append("bias")
    if getattr(config, "init_lora_weights", True) not in (True, "gaussian", "orthogonal"):
        refused.append("init_lora_weights")
    if refused:
        values = ", ".join(f"{name}={getattr(config, name)!r}" for name in refused)
        raise UnsupportedError(f"Tina doesn't support LoraConfig({values}); remove it to train a plain LoRA adapter")


def plain_targets(config: Any) -> list[str] | None:
    """Returns the target modules, or `None` if only PEFT can apply the config, as with a regular expression."""
    if getattr(config, "exclude_modules", None) or getattr(config, "init_lora_weights", True) is not True:
        return None
    if getattr(config, "layers_to_transform", None) is not None:
        return None
    targets = config.target_modules
    if targets is None:
        return ["q_proj", "v_proj"]  # This is PEFT's default for the supported architectures.
    if targets in ("all-linear", ["all-linear"], {"all-linear"}):
        return list(PROJECTIONS)
    if isinstance(targets, str) or not set(targets) <= set(PROJECTIONS):
        return None
    return list(targets)


def lora_keys(config: Any, modules: Iterable[str]) -> dict[str, Any]:
    """Returns Tina's config keys for an adapter on the given modules."""
    targets = {part for module in modules for part in _FUSED.get(module, (module,))}
    if embeddings := targets & _EMBEDDINGS:
        raise UnsupportedError(
            f"Tina doesn't support target_modules {sorted(embeddings)}; it adapts only the linear layers of the "
            f"decoder, such as {', '.join(PROJECTIONS)}"
        )
    if not targets <= set(PROJECTIONS):
        # To Tina, all projections mean all linear layers. Those that the script's adapter lacks stay at 0.
        targets = set(PROJECTIONS)
    return {
        "lora.rank": config.r,
        "lora.alpha": config.lora_alpha,
        "lora.dropout": config.lora_dropout,
        "lora.rslora": config.use_rslora,
        "lora.target_modules": [name for name in PROJECTIONS if name in targets],
    }
