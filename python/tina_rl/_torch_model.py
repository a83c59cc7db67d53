"""Hands a `transformers` or PEFT model object to Tina, and writes the trained adapter back into it.

This module is imported only if there is such an object, so it can rely on PyTorch and `transformers`.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import huggingface_hub.constants
import safetensors
import safetensors.torch
import torch
import transformers

from tina_rl import _generation, _model_checks, lora
from tina_rl._binary import TinaError, UnsupportedError
from tina_rl._merge import Rounder, patch_merge_and_unload
from tina_rl._optional import optional_import, required_import
from tina_rl._output import notify
from tina_rl._policy import HUB_OPTIONS

_ADAPTER_WEIGHTS = "adapter_model.safetensors"
_PEFT_PREFIX = "base_model.model."
# Scripts often change these entries of a model's config. They don't affect what the model computes.
_INERT_CONFIG_KEYS = {
    "_name_or_path",
    "architectures",
    "bos_token_id",
    "dtype",
    "eos_token_id",
    "pad_token_id",
    "torch_dtype",
    "transformers_version",
    "use_cache",
}


def load_model(name: str, init_kwargs: dict[str, Any]) -> Any:
    """Loads a model by name. Quantization and attention kernels are left out, because they need a GPU."""
    kwargs = {key: value for key, value in init_kwargs.items() if key in HUB_OPTIONS}
    kwargs["dtype"] = init_kwargs.get("dtype") or init_kwargs.get("torch_dtype") or "float32"
    # The object doesn't remember these. The token is left out, so that it isn't saved with the object.
    origin = {key: kwargs[key] for key in ("cache_dir", "local_files_only") if kwargs.get(key)}

    if (Path(name) / "adapter_config.json").is_file():
        peft = required_import("peft", "Loading an adapter")
        model = peft.AutoPeftModelForCausalLM.from_pretrained(name, is_trainable=True, **kwargs)
        model.get_base_model().tina_hub_options = origin
        return model

    model = transformers.AutoModelForCausalLM.from_pretrained(name, **kwargs)
    model.tina_hub_options = {**origin, "revision": kwargs.get("revision")}
    return model


class TorchModel:
    def __init__(self, model: Any, peft_config: Any) -> None:
        if getattr(model, "_hf_peft_config_loaded", False):
            raise UnsupportedError("the model's adapter was added by transformers; load it with peft.PeftModel instead")
        peft = optional_import("peft")
        is_peft = peft is not None and isinstance(model, peft.PeftModel)
        if is_peft and peft_config is not None:
            raise ValueError("the model already has an adapter: remove peft_config, or call merge_and_unload() first")
        if peft_config is not None:
            peft = required_import("peft", "Adding an adapter to a model object")
            if isinstance(peft_config, lora.LoraConfig):
                peft_config = peft.LoraConfig(**dataclasses.asdict(peft_config))
            model = peft.get_peft_model(model, peft_config)
        self.model = model
        self.is_peft = is_peft or peft_config is not None
        self.base = model.get_base_model() if self.is_peft else model
        self.check_supported()
        if self.is_peft:
            patch_merge_and_unload(model)
        self.last_merge = Rounder()
        self._weight_samples = _model_checks.sample_weights(self.model)
        if "revision" not in self.hub_options:
            self.base.tina_hub_options = {**self.hub_options, "revision": self._find_revision()}

    @property
    def hub_options(self) -> dict[str, Any]:
        """The arguments of `from_pretrained` that lead to the base model's files, as far as they are known."""
        return dict(getattr(self.base, "tina_hub_options", {}))

    def _find_revision(self) -> str | None:
        """Returns the commit that the script loaded the object from. `None` is the main branch."""
        if commit := getattr(self.base.config, "_commit_hash", None):
            return str(commit)
        name = self.base.name_or_path
        if not name or Path(name).exists() or getattr(self.base, "is_quantized", False):
            return None

        # Newer versions of transformers don't record the commit, so the weights have to tell.
        cache = Path(self.hub_options.get("cache_dir") or huggingface_hub.constants.HF_HUB_CACHE).expanduser()
        configs = (cache / f"models--{name.replace('/', '--')}").absolute().glob("snapshots/*/config.json")
        main = self.original_files()
        others = sorted(config.parent for config in configs if config.parent != main)
        if not others or (main and self.equals_files(main)):
            return None
        return next((folder.name for folder in others if self.equals_files(folder)), None)

    def check_supported(self) -> None:
        for module in (self.model, self.base):
            if "generate" in vars(module) and not hasattr(vars(module)["generate"], "__self__"):
                raise UnsupportedError("the script replaces model.generate, which Tina's own sampler wouldn't call")
        _model_checks.check_computation(self.base)
        if self.is_peft:
            if len(self.model.active_adapters) != 1:
                raise UnsupportedError("the model has several active adapters, and Tina trains only one")
            if any(getattr(module, "merged_adapters", None) for module in self.model.modules()):
                raise UnsupportedError("the model's adapter is merged: call unmerge_adapter() or merge_and_unload()")
            lora.check_supported(self.model.active_peft_config)
            self.lora_keys()
            return
        if getattr(self.base, "is_quantized", False):
            raise ValueError("a quantized model can only be trained with an adapter: pass peft_config")

    def check_trainable(self) -> None:
        if self.is_peft:
            _model_checks.check_adapter_is_trainable(self.model)
        else:
            _model_checks.check_layers_are_trainable(self.model)

    def begin_training(self) -> None:
        self.check_trainable()
        self._weight_samples = _model_checks.sample_weights(self.model)
        rates = {
            name: value for name, value in self.base.config.to_dict().items() if name.endswith(("dropout", "pdrop"))
        }
        if active := [name for name, value in rates.items() if isinstance(value, float) and value > 0]:
            notify(f"warning: Tina trains without the model's own dropout ({', '.join(active)}); lora_dropout applies")

    def check_unchanged(self) -> None:
        """Refuses what a callback has done to the object since it last got Tina's adapter."""
        self.check_supported()
        self.check_trainable()
        samples = _model_checks.sample_weights(self.model)
        if changed := [name for name, values in self._weight_samples.items() if samples.get(name) != values]:
            raise UnsupportedError(
                f"the script changed {changed[0]} during training, but Tina trains its own copy of the model. End "
                "train(), change the model, and call train() again"
            )

    def check_generation_config(self, *, warn: bool = False) -> None:
        """Refuses the script's own settings. Those that come with the model can't be blamed on it, and get a warning."""
        settings = self.base.generation_config.to_diff_dict()
        names = _generation.unsupported_in_model(settings)
        if not names:
            return
        files = self.original_files()
        file = files / "generation_config.json" if files else None
        stored = json.loads(file.read_text(encoding="utf-8")) if file and file.is_file() else {}
        if own := [name for name in names if stored.get(name) != settings[name]]:
            raise UnsupportedError(f"Tina's sampler doesn't support model.generation_config.{own[0]}; set it to None")
        if warn:
            notify(f"warning: Tina samples without {', '.join(names)} of the model's generation_config.json")

    def added_token_ids(self, tokenizer: Any) -> set[int]:
        """Returns the tokens whose embeddings the script has added, and which are therefore still random."""
        files = self.original_files()
        if files is None:
            return set()
        stored_size = type(self.base.config).from_pretrained(files).get_text_config().vocab_size
        added = {token_id for token_id in tokenizer.get_added_vocab().values() if token_id >= stored_size}
        # Many models have spare embeddings, which a new token gets without resizing.
        if (files / "tokenizer.json").is_file():
            stored = json.loads((files / "tokenizer.json").read_text(encoding="utf-8"))
            last = max(len(stored["model"]["vocab"]) - 1, *(token["id"] for token in stored["added_tokens"]), 0)
            added |= {token_id for token_id in tokenizer.get_added_vocab().values() if token_id > last}
        return added

    def align_special_tokens(self, tokenizer: Any, end_of_turn: int | None) -> None:
        """Makes `generate()` stop at the tokens that the model is trained to end with."""
        config, generation = self.base.config.get_text_config(), self.base.generation_config
        known = generation.eos_token_id
        known = [known] if isinstance(known, int) else list(known or [])
        if tokenizer.eos_token_id is not None and tokenizer.eos_token_id not in known:
            config.eos_token_id = tokenizer.eos_token_id
            generation.eos_token_id = known = [tokenizer.eos_token_id, *known]
        if end_of_turn is not None and end_of_turn not in known:
            generation.eos_token_id = [*known, end_of_turn]
        # An embedding's padding index must exist, or the saved model can't be loaded.
        if tokenizer.pad_token_id is not None and tokenizer.pad_token_id < config.vocab_size:
            config.pad_token_id = generation.pad_token_id = tokenizer.pad_token_id

    def quantization_bits(self) -> int | None:
        if getattr(self.base, "is_loaded_in_8bit", False):
            return 8
        # The stand-in for Unsloth's loader leaves the object unquantized, and records the request.
        return 4 if getattr(self.base, "is_loaded_in_4bit", False) else getattr(self.base, "tina_bits", None)

    def lora_keys(self) -> dict[str, Any]:
        modules = {name.split(".")[-3] if "lora_embedding" not in name else "embed_tokens" for name in self._adapter()}
        return lora.lora_keys(self.model.active_peft_config, modules)

    def has_trained_adapter(self) -> bool:
        """Whether the adapter changes the model's output. A new adapter doesn't, because its B matrices are 0."""
        return self.is_peft and any(bool(weight.any()) for name, weight in self._adapter().items() if "lora_B" in name)

    def save_adapter_for_tina(self, folder: Path) -> None:
        weights = {name: weight.float().cpu().contiguous() for name, weight in self._adapter().items()}
        config = copy.copy(self.model.active_peft_config)
        # The run's targets are those of the weights, and PEFT's also list what `exclude_modules` has removed.
        if not isinstance(config.target_modules, str):
            config.target_modules = {
                target for target in config.target_modules if any(f".{target}.lora_" in name for name in weights)
            }
        config.save_pretrained(str(folder))
        safetensors.torch.save_file(weights, folder / _ADAPTER_WEIGHTS)

    def original_files(self) -> Path | None:
        """Returns the folder that the model was loaded from, on disk or in the Hub's cache."""
        name = self.base.name_or_path
        if not name:
            return None
        options = {**self.hub_options, "local_files_only": True}
        if commit := getattr(self.base.config, "_commit_hash", None):
            options["revision"] = commit
        try:
            config = transformers.utils.cached_file(name, "config.json", **options)
        except (OSError, ValueError):
            return None
        return Path(config).parent.absolute() if config else None

    def equals_files(self, folder: Path) -> bool:
        """Whether the script has left the base model as it is stored in `folder`."""
        if getattr(self.base, "is_quantized", False):
            return True  # Quantized weights can be neither compared nor trained.
        stored_config = type(self.base.config).from_pretrained(folder).to_dict()
        for key, value in self.base.config.to_dict().items():
            if key not in _INERT_CONFIG_KEYS and stored_config.get(key) != value:
                return False
        weights = self._base_weights()
        compared = set()
        for name, stored in _stored_weights(folder, set(weights)):
            if not torch.equal(stored.to(weights[name].dtype), weights[name].cpu()):
                return False
            compared.add(weights[name].data_ptr())
        # Tied weights share their memory, and are stored only once.
        return all(weight.data_ptr() in compared for weight in weights.values())

    def save_base(self, folder: Path) -> None:
        self.base.save_pretrained(folder, state_dict=self._base_weights())

    def save_merged(self, folder: Path) -> None:
        """Saves the model with its adapter merged in, and leaves the object as it is."""
        weights = self._base_weights()
        rounder = Rounder()
        for name, module in self.base.named_modules():
            if hasattr(module, "get_delta_weight"):
                weight = weights[f"{name}.weight"]
                update = module.get_delta_weight(self.model.active_adapter)
                merged = weight.float() + update.detach().float()
                weights[f"{name}.weight"] = rounder.round(f"{name}.weight", weight, merged, weight.dtype).cpu()
        rounder.check_update_is_kept()
        self.base.save_pretrained(folder, state_dict=weights)

    def load_adapter(self, adapter: Path, base_files: Path | None) -> None:
        """Makes the object the trained model. `base_files` has the weights that the adapter was trained on."""
        weights = safetensors.torch.load_file(adapter / _ADAPTER_WEIGHTS)
        if self.is_peft:
            self._set_adapter_weights(weights, adapter)
        else:
            self._merge(weights, json.loads((adapter / "adapter_config.json").read_text()), base_files)
        self._weight_samples = _model_checks.sample_weights(self.model)

    def _set_adapter_weights(self, weights: dict[str, Any], adapter: Path) -> None:
        own = set(self._adapter())
        weights = {name: weight for name, weight in weights.items() if name in own or weight.any()}
        if set(weights) != own:
            raise TinaError(f"the adapter in {adapter} has other layers than the script's model, which is not updated")
        peft = required_import("peft", "Updating the model")
        peft.set_peft_model_state_dict(self.model, weights, adapter_name=self.model.active_adapter)

    @contextlib.contextmanager
    def moved_off_gpu(self) -> Iterator[None]:
        """Frees the GPU for Tina, which holds its own copy of the model."""
        devices = {weight.device for weight in self.model.parameters()}
        device = devices.pop()
        if devices or device.type != "cuda" or getattr(self.base, "is_quantized", False):
            yield
            return
        self.model.to("cpu")
        torch.cuda.empty_cache()
        try:
            yield
        finally:
            self.model.to(device)

    def _adapter(self) -> dict[str, Any]:
        peft = required_import("peft", "Reading the adapter")
        name = self.model.active_adapter
        return dict(peft.get_peft_model_state_dict(self.model, adapter_name=name, save_embedding_layers=False))

    def _base_weights(self) -> dict[str, Any]:
        weights = self.base.state_dict().items()
        return {name.replace(".base_layer.", "."): weight for name, weight in weights if ".lora_" not in name}

    def _merge(self, adapter: dict[str, Any], config: dict[str, Any], base_files: Path | None) -> None:
        """Sets each weight to its stored value plus the adapter's update, so that rounding errors don't add up."""
        scale = config["lora_alpha"] / (math.sqrt(config["r"]) if config["use_rslora"] else config["r"])
        modules = {name.removeprefix(_PEFT_PREFIX).rsplit(".", 2)[0] for name in adapter}
        remaining = {f"{module}.weight" for module in modules}
        parameters = dict(self.base.named_parameters())
        self.last_merge = Rounder()
        for name, stored in _stored_weights(base_files, remaining & set(parameters)):
            prefix = _PEFT_PREFIX + name.removesuffix(".weight")
            a, b = adapter[f"{prefix}.lora_A.weight"], adapter[f"{prefix}.lora_B.weight"]
            merged = torch.addmm(stored.float(), b.float(), a.float(), alpha=scale)
            parameters[name].data.copy_(self.last_merge.round(name, stored, merged, parameters[name].dtype))
            remaining.remove(name)
        if remaining:
            raise TinaError(f"the trained {min(remaining)} can't be written into the script's model; pass peft_config")


def _stored_weights(folder: Path | None, names: set[str]) -> Iterator[tuple[str, Any]]:
    for path in sorted(folder.glob("model*.safetensors")) if folder else []:
        with safetensors.safe_open(path, framework="pt") as file:
            for name in names.intersection(file.keys()):
                yield name, file.get_tensor(name)
