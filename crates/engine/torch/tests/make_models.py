"""Writes tiny random models with transformers, for crates/engine/model/tests/backends.rs.

A model of a family that Tina doesn't know also gets an adapter, and the log-probs and gradients of plain PEFT. So do
the models of the kind `gemma`, whose sizes fit Tina's GPU kernels.
"""

import json
import sys
from pathlib import Path
from typing import Any

import peft
import safetensors.torch
import tokenizers
import torch
import transformers

VOCAB = 200
SIZES = {
    "vocab_size": VOCAB,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
    "initializer_range": 0.1,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
HEADS = {"head_dim": 16}
QWEN = {
    **HEADS,
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
}
WINDOW = {**HEADS, "sliding_window": 11, "layer_types": ["sliding_attention", "full_attention"]}
GRANITE = {"embedding_multiplier": 3.0, "attention_multiplier": 0.2, "residual_multiplier": 0.3, "logits_scaling": 2.0}
MINISTRAL = {**HEADS, "sliding_window": None}
GEMMA3 = {**WINDOW, "rope_parameters": {"full_attention": {"rope_type": "linear", "factor": 8.0}}}
# Two layers share the keys and values of layer 1, one those of layer 2, and none those of layer 0.
GEMMA4 = {
    **WINDOW,
    "num_hidden_layers": 6,
    "layer_types": ["sliding_attention", "sliding_attention", "full_attention"] * 2,
    "num_kv_shared_layers": 3,
    "global_head_dim": 32,
    "use_double_wide_mlp": True,
    "hidden_size_per_layer_input": 64,
    "vocab_size_per_layer_input": VOCAB,
    "final_logit_softcapping": 3.0,
}
GPU_SIZES = {"intermediate_size": 64, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 256}
GEMMA = {
    "gemma3": GEMMA3 | GPU_SIZES,
    "gemma4_text": GEMMA4 | GPU_SIZES | {"global_head_dim": 512},
    "gemma4": GEMMA4 | {"intermediate_size": 64, "head_dim": 64, "global_head_dim": 128},
}
KNOWN = {
    "llama": {},
    "mistral": {"sliding_window": None},
    "qwen2": {},
    "qwen3": HEADS,
    "smollm3": {"no_rope_layer_interval": 2},
    "ministral3": MINISTRAL,
    "mistral3": MINISTRAL,
    "phi3": {"original_max_position_embeddings": 256},
    "granite": GRANITE,
    "granitemoehybrid": {
        **GRANITE,
        "num_local_experts": 0,
        "shared_intermediate_size": 96,
        "layer_types": ["attention", "attention"],
        "position_embedding_type": "rope",
    },
    "qwen3_5_text": QWEN,
    "qwen3_5": QWEN,
    "lfm2": {"layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": False},
    "gemma3_text": WINDOW,
    "gemma3": GEMMA3,
    "gemma4_text": GEMMA4,
    "gemma4": GEMMA4,
}
# These configs are for the text model inside a model with a vision encoder.
MULTIMODAL = {
    "mistral3": ("ministral3", {"model_type": "pixtral", "num_hidden_layers": 1, "num_attention_heads": 2}),
    "qwen3_5": ("qwen3_5_text", {"depth": 1, "num_heads": 2, "out_hidden_size": 64}),
    "gemma3": ("gemma3_text", {"num_hidden_layers": 1, "num_attention_heads": 2}),
    "gemma4": ("gemma4_text", {"num_hidden_layers": 1, "num_attention_heads": 2, "position_embedding_size": 16}),
}
PROJECTIONS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
# Each has the target modules of its adapter. Together they have experts, Conv1D, capped logits, ALiBi and no attention.
UNKNOWN = {
    "mixtral": ({"num_local_experts": 4}, PROJECTIONS[:4]),
    "gpt2": ({}, ["c_attn", "c_proj", "c_fc"]),
    "gemma2": ({**WINDOW, "final_logit_softcapping": 2.0}, PROJECTIONS),
    "bloom": ({}, ["query_key_value", "dense", "dense_h_to_4h", "dense_4h_to_h"]),
    "mamba": ({"state_size": 4}, ["in_proj", "x_proj"]),
}
TEXT = [(7 * position * position + 3) % VOCAB for position in range(24)]


def randomize_norms(model: Any) -> None:
    """Gemma's norms and layer scalars start as the identity, which would hide a mistake in them."""
    with torch.no_grad():
        for name, value in model.state_dict().items():
            if name.endswith(("norm.weight", "layer_scalar")):
                value.add_(torch.empty_like(value).uniform_(-0.4, 0.4))
            # Gemma 4 doesn't scale its scores. As in the trained models, the norm of its keys does.
            if name.endswith("k_norm.weight") and "gemma4" in model.config.model_type:
                value.mul_(len(value) ** -0.5)


def add_unused_keys(folder: Path) -> None:
    """Gemma 4's published files have a K projection even in layers that share another's keys."""
    file = folder / "model.safetensors"
    tensors = safetensors.torch.load_file(file)
    name = "model.language_model.layers.{}.self_attn.k_proj.weight"
    tensors[name.format(4)] = tensors[name.format(0)].clone()
    safetensors.torch.save_file(tensors, file, {"format": "pt"})


def make_model(family, options, folder):
    torch.manual_seed(0)
    if family in MULTIMODAL:
        text_type, vision = MULTIMODAL[family]
        text = {"model_type": text_type, **SIZES, **options}
        vision = {"hidden_size": 32, "intermediate_size": 32, **vision}
        config = transformers.AutoConfig.for_model(family, text_config=text, vision_config=vision)
        model = transformers.AutoModelForImageTextToText.from_config(config)
    else:
        config = transformers.AutoConfig.for_model(family, **{**SIZES, **options})
        model = transformers.AutoModelForCausalLM.from_config(config)
    if family.startswith(("gemma3", "gemma4")):
        randomize_norms(model)
    model.save_pretrained(folder)
    if family == "gemma4":
        add_unused_keys(folder)
    vocabulary = tokenizers.models.WordLevel({f"t{token}": token for token in range(VOCAB)}, unk_token="t0")
    tokenizers.Tokenizer(vocabulary).save(str(folder / "tokenizer.json"))
    return model


def write_reference(model, targets, folder):
    """The gradient is that of the sum of the text's log-probs."""
    model = peft.get_peft_model(model, peft.LoraConfig(r=4, lora_alpha=8, target_modules=targets)).eval()
    parameters = {name.replace(".default", ""): value for name, value in model.named_parameters() if "lora_" in name}
    for value in parameters.values():
        torch.nn.init.normal_(value, std=0.05)
    model.save_pretrained(folder / "adapter")
    tokens = torch.tensor(TEXT)
    log_probs = model(input_ids=tokens[None, :-1]).logits[0].log_softmax(-1).gather(1, tokens[1:, None])[:, 0]
    log_probs.sum().backward()
    safetensors.torch.save_file(
        {name: value.grad for name, value in parameters.items()}, folder / "gradients.safetensors"
    )
    (folder / "reference.json").write_text(json.dumps([TEXT, log_probs.tolist()]))


def main():
    out, kind = Path(sys.argv[1]), sys.argv[2]
    if kind == "known":
        for family, options in KNOWN.items():
            make_model(family, options, out / family)
        return
    if kind == "gemma":
        for family, options in GEMMA.items():
            model = make_model(family, options, out / family)
            linears = [name for name, module in model.named_modules() if isinstance(module, torch.nn.Linear)]
            write_reference(model, [name for name in linears if ".layers." in name and "vision" not in name], out / family)
        return
    for family, (options, targets) in UNKNOWN.items():
        write_reference(make_model(family, options, out / family), targets, out / family)


if __name__ == "__main__":
    main()
