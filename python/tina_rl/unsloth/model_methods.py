"""The methods that Unsloth adds to a model object."""

from __future__ import annotations

import contextlib
import functools
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tina_rl._binary import LostUpdateError, UnsupportedError
from tina_rl._export import export_merged
from tina_rl._hub import upload_model
from tina_rl._output import notify

_GGUF_TYPES = {"q8_0": "q8_0", "fast_quantized": "q8_0", "f16": "f16", "bf16": "bf16", "f32": "f32"}
_LOADED_ADAPTER = "lora_request"


class SamplingParams(SimpleNamespace):
    """Holds the arguments of `vllm.SamplingParams`, for scripts that run without vLLM."""


def add_methods(model: Any, tokenizer: Any) -> Any:
    model.tina_tokenizer = tokenizer
    for method in (
        save_lora,
        load_lora,
        fast_generate,
        save_pretrained_merged,
        save_pretrained_gguf,
        push_to_hub_merged,
    ):
        # Looking the method up on a PEFT model would otherwise find the one that is bound to its base model.
        vars(model)[method.__name__] = functools.partial(method, model)
    if hasattr(model, "merge_adapter"):
        from tina_rl._merge import patch_merge_and_unload

        patch_merge_and_unload(model)
    return model


def save_lora(model: Any, folder: str) -> None:
    model.save_pretrained(folder)


def load_lora(model: Any, folder: str) -> str:
    """Returns a value for the `lora_request` of `fast_generate`."""
    return folder


def fast_generate(
    model: Any, prompts: str | list[str], sampling_params: Any = None, lora_request: str | None = None, **options: Any
) -> list[SimpleNamespace]:
    """Returns completions in vLLM's form. As in vLLM, no adapter is applied without `lora_request`."""
    tokenizer = model.tina_tokenizer
    temperature = getattr(sampling_params, "temperature", 1.0)
    settings = {"max_new_tokens": getattr(sampling_params, "max_tokens", 16), "do_sample": temperature > 0}
    if temperature > 0:
        settings["temperature"] = temperature
        settings["top_p"] = getattr(sampling_params, "top_p", 1.0)
        settings["top_k"] = max(getattr(sampling_params, "top_k", 0), 0)
        settings["min_p"] = getattr(sampling_params, "min_p", None)
    if stop := getattr(sampling_params, "stop", None):
        settings.update(stop_strings=stop, tokenizer=tokenizer)
    results = []
    with _using_adapter(model, lora_request):
        for prompt in [prompts] if isinstance(prompts, str) else prompts:
            inputs = tokenizer(prompt, return_tensors="pt").to(model.device)
            outputs = []
            for _ in range(getattr(sampling_params, "n", 1)):
                ids = model.generate(**inputs, **settings)[0, inputs["input_ids"].shape[1] :].tolist()
                outputs.append(SimpleNamespace(text=tokenizer.decode(ids, skip_special_tokens=True), token_ids=ids))
            results.append(SimpleNamespace(prompt=prompt, outputs=outputs))
    return results


def save_pretrained_merged(model: Any, folder: str, tokenizer: Any = None, save_method: str = "merged_16bit") -> None:
    if save_method not in ("merged_16bit", "lora"):
        raise UnsupportedError(f"Tina doesn't support save_method={save_method!r}; use 'merged_16bit' or 'lora'")
    if save_method == "lora" or not hasattr(model, "merge_adapter"):
        model.save_pretrained(folder)
    else:
        from tina_rl._torch_model import TorchModel

        TorchModel(model, None).save_merged(Path(folder))
    (tokenizer or model.tina_tokenizer).save_pretrained(folder)


def save_pretrained_gguf(
    model: Any, folder: str, tokenizer: Any = None, quantization_method: str | None = None
) -> None:
    """The default is q8_0. A type that loses the adapter's update is written only if the script names it."""
    method = quantization_method or "q8_0"
    if not isinstance(method, str) or method not in _GGUF_TYPES:
        raise UnsupportedError(
            f"Tina doesn't support quantization_method={quantization_method!r}; use 'q8_0' or 'f16', and then "
            "llama.cpp's llama-quantize"
        )
    if not hasattr(model, "merge_adapter"):
        raise UnsupportedError("save_pretrained_gguf needs a model with an adapter; use `tina export` on the run")
    from tina_rl._torch_model import TorchModel

    dtype, torch_model = _GGUF_TYPES[method], TorchModel(model, None)
    with tempfile.TemporaryDirectory() as temporary:
        base, adapter = Path(temporary) / "model", Path(temporary) / "adapter"
        torch_model.save_base(base)
        torch_model.save_adapter_for_tina(adapter)
        (tokenizer or model.tina_tokenizer).save_pretrained(base)
        exported = Path(temporary) / "exported"
        loss = export_merged(adapter, exported / f"model.{dtype.upper()}.gguf", "--model", base, "--dtype", dtype)
        if loss and quantization_method is None:
            raise LostUpdateError(f"{loss}, by passing that as quantization_method")
        if loss:
            notify(f"warning: {loss}")

        Path(folder).mkdir(parents=True, exist_ok=True)
        for file in exported.iterdir():
            shutil.move(file, Path(folder) / file.name)


def push_to_hub_merged(
    model: Any,
    repo_id: str,
    tokenizer: Any = None,
    save_method: str = "merged_16bit",
    token: str | None = None,
    private: bool | None = None,
) -> None:
    with tempfile.TemporaryDirectory() as folder:
        save_pretrained_merged(model, folder, tokenizer, save_method)
        upload_model(Path(folder), repo_id, token=token or None, private=private)


@contextlib.contextmanager
def _using_adapter(model: Any, folder: str | None) -> Iterator[None]:
    if not hasattr(model, "merge_adapter"):
        if folder is not None:
            raise UnsupportedError("lora_request needs a model from get_peft_model")
        yield
    elif folder is None:
        with model.disable_adapter():
            yield
    else:
        active = model.active_adapter
        model.load_adapter(folder, adapter_name=_LOADED_ADAPTER)
        model.set_adapter(_LOADED_ADAPTER)
        try:
            yield
        finally:
            model.set_adapter(active)
            model.delete_adapter(_LOADED_ADAPTER)
