"""The model that is trained, given by name or as an object, and its current adapter."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tina_rl import lora
from tina_rl._binary import TinaError, UnsupportedError
from tina_rl._export import export_merged
from tina_rl._optional import is_installed, required_import
from tina_rl._output import notify
from tina_rl.config import AsyncGRPOConfig, TrainingArguments

if TYPE_CHECKING:
    from tina_rl._torch_model import TorchModel

ADAPTER_FILES = ("adapter_config.json", "adapter_model.safetensors")
HUB_OPTIONS = ("cache_dir", "local_files_only", "revision", "token", "trust_remote_code")
_PROVENANCE_FILE = "tina_provenance.json"
_TRUST_VARIABLE = "TINA_TRUST_REMOTE_CODE"
# These arguments of `from_pretrained` are either used, or don't affect what the model computes.
_KNOWN_INIT_KWARGS = {
    "attn_implementation",
    "cache_dir",
    "device_map",
    "dtype",
    "load_in_4bit",
    "load_in_8bit",
    "local_files_only",
    "low_cpu_mem_usage",
    "max_memory",
    "quantization_config",
    "revision",
    "token",
    "torch_dtype",
    "trust_remote_code",
    "use_cache",
    "use_kernels",
    "use_safetensors",
}


@dataclass(frozen=True)
class ModelFiles:
    """What a run starts from."""

    # This is the value of Tina's `model.source`.
    source: str
    # This is the folder with the base weights, if they are known to be on this machine.
    base: Path | None
    initial_adapter: Path | None
    # The binary needs these environment variables to find `source`.
    hub_variables: dict[str, str]


class Policy:
    """A model that is given by name is loaded into Python only if the script asks for the object."""

    def __init__(self, model: Any, peft_config: Any, args: TrainingArguments, quantization_config: Any) -> None:
        if peft_config is not None:
            lora.check_supported(peft_config)
        self._peft_config = peft_config
        self._torch: TorchModel | None = None
        # This is the folder of the newest trained adapter.
        self.adapter: Path | None = None
        self.init_kwargs: dict[str, Any] = {}
        if not isinstance(model, str | Path):
            from tina_rl._torch_model import TorchModel

            self._torch = TorchModel(model, peft_config)
            self.name: str = self._torch.base.name_or_path
            # The script has already run the code that comes with this model.
            if type(self._torch.base).__module__.startswith("transformers_modules"):
                os.environ[_TRUST_VARIABLE] = "1"
            return

        self.name = str(model)
        self.init_kwargs = {"trust_remote_code": args.trust_remote_code, **(args.model_init_kwargs or {})}
        if isinstance(args, AsyncGRPOConfig):
            self.init_kwargs.setdefault("dtype", args.dtype)
        if self.init_kwargs["trust_remote_code"]:
            os.environ[_TRUST_VARIABLE] = "1"
        if quantization_config is not None:
            self.init_kwargs["quantization_config"] = quantization_config
        if self.init_kwargs.get("token") not in (None, True, False, os.environ.get("HF_TOKEN")):
            raise UnsupportedError(
                "Tina reads the Hub's token from HF_TOKEN; set that instead of model_init_kwargs['token']"
            )
        if unknown := set(self.init_kwargs) - _KNOWN_INIT_KWARGS:
            raise UnsupportedError(
                f"Tina doesn't support model_init_kwargs {sorted(unknown)}; load the model yourself and pass the object"
            )
        is_adapter = (Path(self.name) / ADAPTER_FILES[0]).is_file()
        if is_adapter or (peft_config is not None and lora.plain_targets(peft_config) is None):
            self._load()

    @property
    def is_loaded(self) -> bool:
        return self._torch is not None

    @property
    def loaded(self) -> TorchModel | None:
        return self._torch

    @property
    def model(self) -> Any:
        return self._load().model

    @property
    def has_lora(self) -> bool:
        """Whether the script asked for an adapter. If it didn't, it expects all weights to be trained and saved."""
        return self._torch.is_peft if self._torch else self._peft_config is not None

    @property
    def starts_from_trained_adapter(self) -> bool:
        return self._torch.has_trained_adapter() if self._torch else self.adapter is not None

    @property
    def named_source(self) -> str:
        """The model as Tina names it, without the changes that the script made in memory."""
        if Path(self.name).exists():
            return str(Path(self.name).absolute())
        revision = self.init_kwargs.get("revision")
        return f"hf:{self.name}@{revision}" if revision and revision != "main" else f"hf:{self.name}"

    @property
    def hub_options(self) -> dict[str, Any]:
        """The arguments of `from_pretrained` that say where the model's files are."""
        options = {key: value for key, value in self.init_kwargs.items() if key in HUB_OPTIONS}
        return {**options, **(self._torch.hub_options if self._torch else {})}

    @property
    def hub_variables(self) -> dict[str, str]:
        """The same for the binary. They aren't set in this process, where they would affect other downloads."""
        options = self.hub_options
        variables = {}
        if options.get("cache_dir"):
            variables["HF_HUB_CACHE"] = str(Path(options["cache_dir"]).expanduser().absolute())
        if options.get("local_files_only"):
            variables["HF_HUB_OFFLINE"] = "1"
        return variables

    def config_keys(self, args: TrainingArguments) -> dict[str, Any]:
        keys: dict[str, Any] = {"model.dtype": self._dtype(args)}
        if not self.has_lora:
            # A learning rate for all weights is far too low for an adapter, so Tina derives its own.
            return {**keys, "learner.lr": None}
        if self._torch:
            return {**keys, **self._torch.lora_keys()}
        return {**keys, **lora.lora_keys(self._peft_config, lora.plain_targets(self._peft_config) or [])}

    def prepare(self, folder: Path, resume: bool, tokenizer: Callable[[], Any]) -> ModelFiles:
        """Writes into `folder` what Tina can't load by name. A resumed run finds these files there."""
        adapter, copy = folder / "adapter", folder / "model"
        if not resume and self._torch:
            self._torch.check_supported()
            if self._torch.is_peft:
                self._torch.save_adapter_for_tina(adapter)
            if not self._is_unchanged(self._torch, tokenizer()):
                notify(f"the model differs from its files, so its weights are saved for this run in {copy}")
                self._torch.save_base(copy)
                tokenizer().save_pretrained(copy)
        elif not resume and self.adapter:
            copy_adapter(self.adapter, adapter)
        initial_adapter = adapter if adapter.is_dir() else None
        if copy.is_dir():
            return ModelFiles(str(copy), copy, initial_adapter, self.hub_variables)
        base = self._torch.original_files() if self._torch else None
        source = self.named_source
        if base and source.startswith("hf:"):
            # A folder in the Hub's cache is named after its commit. Tina must load the same one.
            source = f"hf:{self.name}@{base.name}"
        return ModelFiles(source, base, initial_adapter, self.hub_variables)

    def set_adapter(self, adapter: Path, files: ModelFiles) -> None:
        if self._torch and adapter != self.adapter:
            self._torch.load_adapter(adapter, files.base or self._torch.original_files())
        self.adapter = adapter

    def save_adapter(self, folder: Path) -> None:
        if self._torch and self._torch.is_peft:
            self._torch.model.save_pretrained(str(folder))
        else:
            copy_adapter(self._trained_adapter(), folder)

    def load_for_saving(self) -> None:
        """Loads the object if a whole model has to be saved, so that the files equal `trainer.model`."""
        can_load = is_installed("torch") and is_installed("transformers") and not self.name.endswith(".gguf")
        if can_load and self.adapter and not self.has_lora:
            self._load()

    def save(self, folder: Path) -> None:
        """Saves what TRL would: the adapter if the script asked for one, and else the whole model."""
        if self.has_lora:
            self.save_adapter(folder)
        elif self._torch:
            self._torch.last_merge.check_update_is_kept()
            self._torch.model.save_pretrained(str(folder))
        else:
            self._export(folder)

    def _export(self, folder: Path) -> None:
        dtype = str(self.init_kwargs.get("dtype") or self.init_kwargs.get("torch_dtype") or "float32")
        adapter = self._trained_adapter()
        if not dtype.endswith("float32"):
            # The export refuses a type that loses the update. Any other error recurs below.
            with contextlib.suppress(TinaError):
                export_merged(adapter, folder, variables=self.hub_variables)
                return
        if loss := export_merged(adapter, folder, "--dtype", "f32", variables=self.hub_variables):
            notify(f"warning: {loss}")
        elif not dtype.endswith("float32"):
            notify(f"{folder} is saved in float32, because 16 bits are too coarse for the adapter's small update")

    def moved_off_gpu(self) -> contextlib.AbstractContextManager[None]:
        return self._torch.moved_off_gpu() if self._torch else contextlib.nullcontext()

    def before_forward(self, hook: Callable[[], None]) -> contextlib.AbstractContextManager[Any]:
        """Calls `hook` before each forward pass of the model object, while the context is open."""
        return (
            self._torch.base.register_forward_pre_hook(lambda *_: hook()) if self._torch else contextlib.nullcontext()
        )

    def _load(self) -> TorchModel:
        if self._torch is None:
            required_import("torch", "A model object, such as trainer.model,")
            required_import("transformers", "A model object, such as trainer.model,")
            from tina_rl._torch_model import TorchModel, load_model

            loaded = TorchModel(load_model(self.name, self.init_kwargs), self._peft_config)
            if self.adapter:
                loaded.load_adapter(self.adapter, loaded.original_files())
            self._torch, self.name = loaded, loaded.base.name_or_path
        return self._torch

    def _trained_adapter(self) -> Path:
        if self.adapter is None:
            raise TinaError("no step has been trained yet, so there is no model to save; call train() first")
        return self.adapter

    def _dtype(self, args: TrainingArguments) -> str:
        quantization = self.init_kwargs.get("quantization_config")
        for bits, dtype in ((4, "q4_1"), (8, "q8_0")):
            flag = f"load_in_{bits}bit"
            is_requested = self.init_kwargs.get(flag) or _option(quantization, flag)
            if is_requested or (self._torch and self._torch.quantization_bits() == bits):
                return dtype
        if quantization is not None:
            raise UnsupportedError("Tina supports quantization_config only with load_in_4bit or load_in_8bit")
        dtype = self._torch.base.dtype if self._torch else self.init_kwargs.get("dtype", "float32")
        name = str(self.init_kwargs.get("torch_dtype") or dtype).removeprefix("torch.")
        if args.bf16:
            return "auto"
        if args.fp16 or name == "float16":
            return "f16"
        return "f32" if name.endswith("float32") else "auto"

    @staticmethod
    def _is_unchanged(model: TorchModel, tokenizer: Any) -> bool:
        files = model.original_files()
        if files is None or not model.equals_files(files):
            return False
        if not (files / "tokenizer.json").is_file():
            # Tina downloads the tokenizer of a model on the Hub, but a folder must have its own.
            return not Path(model.base.name_or_path).exists()
        stored = json.loads((files / "tokenizer.json").read_text(encoding="utf-8"))
        return set(tokenizer.get_added_vocab()) <= {token["content"] for token in stored["added_tokens"]}


def _option(config: Any, name: str) -> Any:
    return config.get(name) if isinstance(config, dict) else getattr(config, name, None)


def copy_adapter(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for name in ADAPTER_FILES:
        shutil.copyfile(source / name, target / name)
    if (source / _PROVENANCE_FILE).exists():
        shutil.copyfile(source / _PROVENANCE_FILE, target / _PROVENANCE_FILE)


class Deferred:
    """Stands in for an object that is expensive to load, such as the `model` that every callback receives."""

    def __init__(self, load: Callable[[], Any]) -> None:
        self._load = load

    def __getattr__(self, name: str) -> Any:
        return getattr(self._load(), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._load()(*args, **kwargs)
