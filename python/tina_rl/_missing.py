"""Explains what to use in place of the parts of TRL that this package lacks."""

from __future__ import annotations

from tina_rl import _binary


class UnsupportedError(_binary.UnsupportedError, ImportError):
    """It is also an `ImportError`, so that a script's fallback for older versions of TRL still works."""


_CONTINUE_IN_TRL = (
    "Import it from trl. To continue from an adapter that Tina trained, call trainer.save_model(folder), and give TRL "
    "the model peft.AutoPeftModelForCausalLM.from_pretrained(folder, is_trainable=True)"
)
_DISTILLATION = (
    "Tina's own on-policy distillation is the section [teacher] of a config: teacher.top_k turns on the loss of "
    "DistillationTrainer over the teacher's likeliest tokens, and teacher.beta is its beta (docs/distillation.md)"
)
_TRAINERS = {
    "BCO": None,
    "CPO": None,
    "DPO": None,
    "Distillation": _DISTILLATION,
    "GKD": f"{_DISTILLATION}. It trains only on the student's own completions, like lmbda=1",
    "GOLD": f"{_DISTILLATION}. The teacher must have the student's vocabulary",
    "KTO": None,
    "NashMD": None,
    "ORPO": None,
    "OnlineDPO": None,
    "PPO": "GRPOTrainer and RLOOTrainer train on rewards without a value model",
    "PRM": None,
    "Reward": "A reward model that TRL has trained can be called from a function in reward_funcs",
    "XPO": None,
}
# These helpers work on datasets and tokenizers, so they don't depend on the trainer.
_HELPERS = {
    "add_response_schema",
    "apply_chat_template",
    "chat_template_utils",
    "clone_chat_template",
    "data_utils",
    "extract_prompt",
    "get_training_chat_template",
    "init_zero_verbose",
    "is_conversational",
    "is_conversational_from_value",
    "maybe_apply_chat_template",
    "maybe_convert_to_chatml",
    "maybe_extract_prompt",
    "pack_dataset",
    "setup_chat_format",
    "supports_tool_calling",
}
_NEED_PYTORCH_TRAINING = {
    "AutoModelForCausalLMWithValueHead",
    "BEMACallback",
    "LogCompletionsCallback",
    "SyncRefModelCallback",
    "WeaveCallback",
    "create_reference_model",
}


def error_for(name: str) -> Exception:
    """Returns what to raise when a script asks the package for `name`."""
    method = name.removesuffix("Trainer").removesuffix("Config")
    if method != name and method in _TRAINERS:
        counterpart = f"{_TRAINERS[method]}. " if _TRAINERS[method] else ""
        return UnsupportedError(f"Tina has no {name}. {counterpart}{_CONTINUE_IN_TRL}")
    if name == "experimental":
        return UnsupportedError(
            "Tina has none of TRL's experimental trainers, but AsyncGRPOTrainer is in tina_rl itself. "
            f"{_DISTILLATION}. For the others: {_CONTINUE_IN_TRL}"
        )
    if name in _HELPERS:
        return UnsupportedError(f"Tina has no {name}. Import it from trl, because it also works with Tina's trainers")
    if name in _NEED_PYTORCH_TRAINING:
        return UnsupportedError(f"Tina has no {name}, which works only with TRL's own trainers")
    return AttributeError(f"module 'tina_rl' has no attribute {name!r}")
