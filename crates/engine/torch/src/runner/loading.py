"""Loads a model with transformers, and finds the layers that LoRA can adapt."""

import copy
import functools
import os
from typing import Any

import torch
import transformers
from transformers.pytorch_utils import Conv1D

from .devices import Refusal

TRUST_VARIABLE = "TINA_TRUST_REMOTE_CODE"
DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16, "f16": torch.float16}
# Routers of a mixture of experts stay frozen, because a small change to them switches experts.
ROUTERS = ("gate", "router", "shared_expert_gate")
# This is the context length of a model whose config states none.
DEFAULT_POSITIONS = 1 << 16


def trusts_remote_code() -> bool:
    return os.environ.get(TRUST_VARIABLE) == "1"


def unsupported(config: Any, reason: str) -> Refusal:
    return Refusal(f"this `{config.model_type}` model can't be used, because {reason}")


def read_config(folder: str) -> Any:
    try:
        return transformers.AutoConfig.from_pretrained(folder, trust_remote_code=trusts_remote_code())
    except ValueError as error:
        if "trust_remote_code" not in str(error):
            raise
        raise Refusal(
            "this model needs the Python code that comes with it. Read that code, and set the environment variable "
            f"{TRUST_VARIABLE}=1 on each machine to let it run"
        ) from None


def auto_class(config: Any) -> Any:
    """Some models with a vision encoder, such as Mistral 3, have no class for text alone."""
    is_known = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    if is_known or "AutoModelForCausalLM" in getattr(config, "auto_map", {}):
        return transformers.AutoModelForCausalLM
    if type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return transformers.AutoModelForImageTextToText
    # These have an audio encoder.
    if type(config) in getattr(transformers, "MODEL_FOR_MULTIMODAL_LM_MAPPING", ()):
        return transformers.AutoModelForMultimodalLM
    raise unsupported(config, "transformers has no causal language model of this type")


def load_model(folder: str, device: torch.device, dtype: str, edited_config: dict[str, Any] | None = None) -> Any:
    config = read_config(folder)
    # The GPU kernels for MXFP4, in which gpt-oss is published, have no backward pass.
    quantization = getattr(config, "quantization_config", None)
    is_mxfp4 = isinstance(quantization, dict) and quantization.get("quant_method") == "mxfp4"
    options: dict[str, Any] = {"quantization_config": transformers.Mxfp4Config(dequantize=True)} if is_mxfp4 else {}
    if edited_config is not None:
        # transformers changes the nested dictionaries, and a model that overflows is loaded again.
        options["config"] = type(config).from_dict(copy.deepcopy(edited_config))

    model, report = auto_class(config).from_pretrained(
        folder,
        dtype=DTYPES[dtype],
        device_map={"": device},
        trust_remote_code=trusts_remote_code(),
        use_safetensors=True,
        output_loading_info=True,
        **options,
    )
    # transformers would fill missing weights with random numbers. Those of a vision encoder are never used.
    used = {id(weight) for part in (text_decoder(model), lm_head(model)) for weight in part.parameters()}
    missing = [
        name for name, weight in model.named_parameters() if name in report["missing_keys"] and id(weight) in used
    ]
    if missing:
        raise unsupported(
            config,
            f"transformers doesn't find all of its tensors in its files ({len(missing)} are missing, such as "
            f"`{missing[0]}`). Check that the files are complete, and belong to this config.json",
        )
    return model


def lm_head(model: Any) -> Any:
    """Some multimodal models leave the head to the language model inside them."""
    for module in model.modules():
        if isinstance(module, transformers.PreTrainedModel) and module.get_output_embeddings() is not None:
            return module.get_output_embeddings()
    raise unsupported(model.config, "it has no LM head")


def layer_configs(config: Any) -> list[Any]:
    """Returns the text decoder's config, or one for each layer if they differ, as the head sizes of Gemma 4 do."""
    text = config.get_text_config(decoder=True)
    return list(text.per_layer_config) if getattr(text, "is_heterogeneous", False) else [text]


def largest_size(config: Any, name: str, default: int) -> int:
    """Returns a size of the text decoder. Memory is planned with it, so the largest of all layers counts."""
    values = [getattr(layer, name, None) for layer in layer_configs(config)]
    return max((value for value in values if isinstance(value, int) and value > 0), default=default)


def text_decoder(model: Any) -> Any:
    has_encoder = model.config.get_text_config(decoder=True) is not model.config
    return model.get_decoder() if has_encoder else model


def decoder_layers(model: Any) -> dict[str, Any]:
    """Returns the members of the decoder's outermost lists of modules, by their paths."""
    inside = set(text_decoder(model).modules())
    layers: dict[str, Any] = {}
    for path, module in model.named_modules():
        is_nested = path.startswith(tuple(f"{outer}." for outer in layers))
        if isinstance(module, torch.nn.ModuleList) and module in inside and not is_nested:
            # A list of single projections, such as Gemma 3n has, is no stack of layers.
            blocks = {name: layer for name, layer in module.named_children() if any(True for _ in layer.children())}
            layers.update({f"{path}.{name}": layer for name, layer in blocks.items()})
    return layers


def adaptable_linears(model: Any) -> list[dict[str, Any]]:
    linears = []
    for prefix, layer in decoder_layers(model).items():
        for path, module in layer.named_modules(prefix=prefix):
            parent, _, name = path.rpartition(".")
            # Mamba uses the weights of these two without calling them, so their LoRA would have no effect.
            is_mamba = type(model.get_submodule(parent)).__name__.endswith(("Mixer", "MambaLayer"))
            is_bypassed = is_mamba and name in ("out_proj", "dt_proj")
            if is_bypassed or name in ROUTERS or parent.endswith("router"):
                continue
            if isinstance(module, torch.nn.Linear):
                linears.append({"path": path, "inner": module.in_features, "outer": module.out_features})
            elif isinstance(module, Conv1D):
                linears.append({"path": path, "inner": module.nx, "outer": module.nf})
    return linears


def describe(folder: str) -> dict[str, Any]:
    """Returns the shapes of a model, without reading its weights."""
    config = read_config(folder)
    with torch.device("meta"):
        model = auto_class(config).from_config(config, trust_remote_code=trusts_remote_code())
    if model.config.is_encoder_decoder:
        raise unsupported(config, "it is an encoder-decoder model")
    if type(model).forward is torch.nn.Module.forward:
        raise unsupported(config, "it consists of several models, and has no forward pass of its own")

    size = functools.partial(largest_size, config)
    vocab_size, hidden_size = lm_head(model).weight.shape
    heads = size("num_attention_heads", 1)
    return {
        "vocab_size": vocab_size,
        "hidden_size": size("hidden_size", hidden_size),
        "layers": len(decoder_layers(model)),
        "heads": heads,
        "kv_heads": size("num_key_value_heads", heads),
        "head_dim": size("head_dim", hidden_size // heads),
        "max_positions": size("max_position_embeddings", size("max_seq_len", DEFAULT_POSITIONS)),
        "parameters": sum(weight.numel() for weight in model.parameters()),
        "linears": adaptable_linears(model),
        "auto_class": auto_class(config).__name__,
    }
