"""A stand-in for Unsloth's loader: `from tina_rl.unsloth import FastLanguageModel`.

It loads a plain `transformers` model and adds a PEFT adapter, which the trainers hand to Tina. Generating with the
model object is done by `transformers`.
"""

from __future__ import annotations

import re
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._optional import required_import
from tina_rl.lora import PROJECTIONS
from tina_rl.unsloth.chat_templates import get_chat_template, standardize_sharegpt, train_on_responses_only
from tina_rl.unsloth.model_methods import SamplingParams, add_methods

__all__ = [
    "FastLanguageModel",
    "FastModel",
    "PatchFastRL",
    "SamplingParams",
    "get_chat_template",
    "is_bf16_supported",
    "is_bfloat16_supported",
    "standardize_sharegpt",
    "train_on_responses_only",
]

# These arguments tune Unsloth's kernels and its vLLM engine.
_LOADER_OPTIONS_WITHOUT_EFFECT = {
    "attn_implementation",
    "device_map",
    "disable_log_stats",
    "enforce_eager",
    "fast_inference",
    "float8_kv_cache",
    "gpu_memory_utilization",
    "max_lora_rank",
    "offload_embedding",
    "random_state",
    "unsloth_vllm_standby",
    "use_gradient_checkpointing",
}


class FastLanguageModel:
    @staticmethod
    def from_pretrained(
        model_name: str,
        max_seq_length: int = 2048,
        dtype: Any = None,
        load_in_4bit: bool = True,
        load_in_8bit: bool = False,
        full_finetuning: bool = False,
        token: str | None = None,
        revision: str | None = None,
        trust_remote_code: bool = False,
        cache_dir: str | None = None,
        local_files_only: bool = False,
        **options: Any,
    ) -> tuple[Any, Any]:
        transformers = required_import("transformers", "FastLanguageModel")
        torch = required_import("torch", "FastLanguageModel")
        from tina_rl._torch_model import load_model

        unknown = [name for name, value in options.items() if value and name not in _LOADER_OPTIONS_WITHOUT_EFFECT]
        if unknown:
            raise UnsupportedError(f"Tina doesn't support FastLanguageModel.from_pretrained with {', '.join(unknown)}")
        # Tina quantizes the original weights itself, and can't read those of bitsandbytes.
        name = re.sub(r"(-unsloth)?-bnb-4bit$", "", model_name) if model_name.startswith("unsloth/") else model_name
        hub_options = {
            "token": token,
            "revision": revision,
            "trust_remote_code": trust_remote_code,
            "cache_dir": cache_dir,
            "local_files_only": local_files_only,
        }
        model = load_model(name, {"dtype": dtype or "auto", **hub_options})
        base = model.get_base_model() if hasattr(model, "get_base_model") else model
        if not full_finetuning:
            base.tina_bits = 8 if load_in_8bit else 4 if load_in_4bit else None
        if torch.cuda.is_available():
            model.to("cuda")
        try:
            tokenizer = transformers.AutoTokenizer.from_pretrained(name, **hub_options)
        except (OSError, ValueError):
            # An adapter's folder may lack the tokenizer.
            tokenizer = transformers.AutoTokenizer.from_pretrained(
                base.name_or_path, **{**hub_options, "revision": None}
            )
        model.max_seq_length = max_seq_length
        return add_methods(model, tokenizer), tokenizer

    @staticmethod
    def get_peft_model(
        model: Any,
        r: int = 16,
        target_modules: Any = None,
        lora_alpha: float = 16,
        use_gradient_checkpointing: Any = None,
        random_state: int = 3407,
        max_seq_length: int | None = None,
        loftq_config: Any = None,
        finetune_vision_layers: bool = False,
        finetune_language_layers: bool = True,
        finetune_attention_modules: bool = True,
        finetune_mlp_modules: bool = True,
        **lora_options: Any,
    ) -> Any:
        peft = required_import("peft", "FastLanguageModel.get_peft_model")
        if loftq_config or not finetune_language_layers:
            raise UnsupportedError("Tina doesn't support loftq_config or finetune_language_layers=False")
        if isinstance(model, peft.PeftModel):
            return model  # Unsloth also keeps an adapter that was loaded with the model.
        required_import("transformers", "FastLanguageModel").set_seed(random_state)
        attention, mlp = PROJECTIONS[:4], PROJECTIONS[4:]
        default = [*(attention if finetune_attention_modules else ()), *(mlp if finetune_mlp_modules else ())]
        options = {"task_type": "CAUSAL_LM", **lora_options}
        config = peft.LoraConfig(r=r, lora_alpha=lora_alpha, target_modules=target_modules or default, **options)
        return add_methods(peft.get_peft_model(model, config), model.tina_tokenizer)

    @staticmethod
    def for_inference(model: Any) -> Any:
        return model.eval()

    @staticmethod
    def for_training(model: Any, use_gradient_checkpointing: Any = True) -> Any:
        return model.train()


FastModel = FastLanguageModel


def PatchFastRL(*arguments: Any) -> None:
    """Unsloth patches TRL here. Tina's trainers need no patch."""


def is_bfloat16_supported() -> bool:
    """`bf16=True` works on every device. A GPU without bf16, such as a T4, then computes in fp16."""
    return True


is_bf16_supported = is_bfloat16_supported
