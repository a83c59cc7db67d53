"""Refuses what a script can replace in a trainer that runs in PyTorch, and that Tina would never use."""

from __future__ import annotations

import inspect
import os
from typing import Any

from tina_rl._binary import UnsupportedError

# These methods and attributes of TRL's trainers decide what is sampled and learned. Tina never uses them.
_TRAINING_HOOKS = (
    "_calculate_rewards",
    "_compute_loss",
    "_generate",
    "_generate_and_score_completions",
    "_generate_single_turn",
    "_get_eval_sampler",
    "_get_per_token_logps",
    "_get_per_token_logps_and_entropies",
    "_get_tool_suffix_ids",
    "_get_train_sampler",
    "_inner_training_loop",
    "_maybe_log_save_evaluate",
    "_prepare_dataset",
    "_prepare_inputs",
    "_save",
    "_save_checkpoint",
    "_tokenize_prompts",
    "_tool_call_loop",
    "chat_template",
    "compute_loss",
    "compute_loss_func",
    "compute_metrics",
    "create_optimizer",
    "create_optimizer_and_scheduler",
    "create_scheduler",
    "eos_token_ids",
    "evaluation_loop",
    "generation_config",
    "generation_kwargs",
    "get_batch_samples",
    "get_decay_parameter_names",
    "get_eval_dataloader",
    "get_high_entropy_mask",
    "get_off_policy_mask",
    "get_optimizer_cls_and_kwargs",
    "get_train_dataloader",
    "label_smoother",
    "lr_scheduler",
    "model_init",
    "neftune_noise_alpha",
    "optimizer",
    "optimizer_cls_and_kwargs",
    "prediction_step",
    "ref_model",
    "rollout_func",
    "training_step",
    "vllm_generation",
)
_REMEDIES = {
    "chat_template": "set the chat_template of processing_class",
    "compute_metrics": "compute the metrics in a callback's on_evaluate",
    "eos_token_ids": "pass generation_kwargs to the config",
    "generation_config": "pass generation_kwargs to the config",
    "generation_kwargs": "pass generation_kwargs to the config",
    "lr_scheduler": "set lr_scheduler_type in the config",
    "optimizer": "set learning_rate, weight_decay and adam_* in the config",
    "optimizers": "set learning_rate, lr_scheduler_type and adam_* in the config",
    "rollout_func": "use environment_factory, or an [environment] program (docs/environments.md)",
}
_CUSTOM_LOOP = "for a custom loss or loop, see docs/tinker.md"


class MissingAttributeError(UnsupportedError, AttributeError):
    """It is also an `AttributeError`, so that `hasattr` works."""


def missing_attribute(trainer: Any, name: str) -> AttributeError:
    if name not in _TRAINING_HOOKS:
        return AttributeError(f"{type(trainer).__name__!r} object has no attribute {name!r}")
    remedy = _REMEDIES.get(name, _CUSTOM_LOOP)
    return MissingAttributeError(f"Tina has no trainer.{name}, because it samples and trains outside Python; {remedy}")


def refuse_overrides(trainer: Any) -> None:
    for name in _TRAINING_HOOKS:
        value = inspect.getattr_static(trainer, name, None)
        if value is not None and not getattr(value, "__module__", "").startswith("tina_rl."):
            raise UnsupportedError(
                f"the script replaces {type(trainer).__name__}.{name}, which Tina wouldn't use, because it samples and "
                f"trains outside Python; {_REMEDIES.get(name, _CUSTOM_LOOP)}"
            )


def refuse_arguments(**arguments: Any) -> None:
    """Refuses arguments of a trainer's constructor that are set."""
    for name, value in arguments.items():
        if value not in (None, [], (None, None)):
            remedy = _REMEDIES.get(name, _CUSTOM_LOOP)
            raise UnsupportedError(f"Tina doesn't support the trainer's argument {name}; {remedy}")


def refuse_distributed_launch() -> None:
    if int(os.environ.get("WORLD_SIZE") or 1) > 1:
        raise UnsupportedError(
            "the script was started several times, by accelerate launch or torchrun. Start it once with python, and "
            "name the GPUs in the config: tina={'rollout.workers': [{'device': 'cuda:0'}, {'device': 'cuda:1'}]}"
        )
