"""The argument groups and helpers of TRL's example scripts."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from tina_rl import lora
from tina_rl._binary import UnsupportedError
from tina_rl._optional import optional_import, required_import


@dataclass
class ScriptArguments:
    dataset_name: str | None = None
    dataset_config: str | None = None
    dataset_train_split: str = "train"
    dataset_test_split: str = "test"
    dataset_streaming: bool = False
    gradient_checkpointing_use_reentrant: bool = False
    ignore_bias_buffers: bool = False


@dataclass
class ModelConfig:
    model_name_or_path: str | None = None
    model_revision: str = "main"
    dtype: str | None = "float32"
    # This is the older name of `dtype`.
    torch_dtype: str | None = None
    trust_remote_code: bool = False
    attn_implementation: str | None = None
    use_peft: bool = False
    lora_r: int = 16
    lora_alpha: int = 32
    lora_dropout: float = 0.05
    lora_target_modules: list[str] | str | None = field(default=None, metadata={"nargs": "+"})
    lora_target_parameters: list[str] | None = None
    lora_modules_to_save: list[str] | None = None
    lora_task_type: str = "CAUSAL_LM"
    use_rslora: bool = False
    use_dora: bool = False
    load_in_8bit: bool = False
    load_in_4bit: bool = False
    bnb_4bit_quant_type: str = "nf4"
    use_bnb_nested_quant: bool = False
    bnb_4bit_quant_storage: str | None = None

    def __post_init__(self) -> None:
        self.dtype = self.torch_dtype or self.dtype
        if self.load_in_4bit and self.load_in_8bit:
            raise ValueError("set only one of load_in_4bit and load_in_8bit")
        # On the command line, "all-linear" and a regular expression arrive as a list with one item.
        targets = [self.lora_target_modules] if isinstance(self.lora_target_modules, str) else self.lora_target_modules
        is_pattern = targets is not None and len(targets) == 1 and not targets[0].replace(".", "_").isidentifier()
        self.lora_target_modules = targets[0] if targets and is_pattern else targets


def get_peft_config(model_args: ModelConfig) -> Any:
    """Returns a `peft.LoraConfig`, or this package's class if PEFT isn't installed, or `None` without `use_peft`."""
    if not model_args.use_peft:
        return None
    if model_args.lora_target_parameters:
        raise UnsupportedError("Tina doesn't support lora_target_parameters; use lora_target_modules")
    peft = optional_import("peft")
    return (peft.LoraConfig if peft else lora.LoraConfig)(
        task_type=model_args.lora_task_type,
        r=model_args.lora_r,
        lora_alpha=model_args.lora_alpha,
        lora_dropout=model_args.lora_dropout,
        target_modules=model_args.lora_target_modules,
        use_rslora=model_args.use_rslora,
        use_dora=model_args.use_dora,
        modules_to_save=model_args.lora_modules_to_save,
    )


def get_quantization_config(model_args: ModelConfig) -> dict[str, Any] | None:
    """Returns the settings as a dict, which both the trainers and `from_pretrained` accept."""
    if not model_args.load_in_4bit and not model_args.load_in_8bit:
        return None
    return {
        "quant_method": "bitsandbytes",
        "load_in_4bit": model_args.load_in_4bit,
        "load_in_8bit": model_args.load_in_8bit,
        "bnb_4bit_compute_dtype": model_args.dtype,
        "bnb_4bit_quant_type": model_args.bnb_4bit_quant_type,
        "bnb_4bit_use_double_quant": model_args.use_bnb_nested_quant,
    }


def get_kbit_device_map() -> dict[str, int] | None:
    torch = optional_import("torch")
    return {"": 0} if torch and torch.cuda.is_available() else None


@dataclass
class DatasetMixtureConfig:
    """Each item of `datasets` has the arguments of `load_dataset`, and optionally `columns`."""

    datasets: list[Any] = field(default_factory=list)
    streaming: bool = False
    test_split_size: float | None = None


def get_dataset(mixture_config: DatasetMixtureConfig) -> Any:
    """Concatenates the datasets of a mixture, and returns a `DatasetDict`."""
    datasets = required_import("datasets", "get_dataset")
    parts = []
    for item in mixture_config.datasets:
        options = {"split": "train", "streaming": mixture_config.streaming, **item}
        if options.pop("fraction", None) is not None:
            raise UnsupportedError("Tina doesn't support a dataset's `fraction`; select rows with `split`")
        columns = options.pop("columns", None)
        part = datasets.load_dataset(**options)
        parts.append(part.select_columns(columns) if columns else part)
    mixture = datasets.concatenate_datasets(parts)
    if mixture_config.test_split_size is None:
        return datasets.DatasetDict({"train": mixture})
    return mixture.train_test_split(test_size=mixture_config.test_split_size)
