"""Finds the real model, and writes models with random weights.

A random model almost never ends a completion, so all programs sample and train on about the same number of tokens.
"""

import json
import math
import shutil
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from workloads import CONVOLUTION_KERNEL, DELTA_HEAD_DIM, Shape

REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXT_FILES = ["config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json"]
WEIGHTS = "model.safetensors"
LAYER_TYPES = {False: "full_attention", True: "linear_attention"}


def download_real_model() -> Path:
    # A machine that runs a pack needn't have this package.
    from huggingface_hub import snapshot_download

    return Path(snapshot_download(REAL_MODEL, allow_patterns=[*TEXT_FILES, WEIGHTS]))


def delta_net_sizes(shape: Shape) -> dict[str, tuple[int, ...]]:
    heads, values = shape.delta_heads, shape.delta_heads * DELTA_HEAD_DIM
    return {
        "linear_attn.in_proj_z.weight": (values, shape.hidden),
        "linear_attn.in_proj_a.weight": (heads, shape.hidden),
        "linear_attn.in_proj_b.weight": (heads, shape.hidden),
        "linear_attn.conv1d.weight": (3 * values, 1, CONVOLUTION_KERNEL),
        "linear_attn.dt_bias": (heads,),
        "linear_attn.A_log": (heads,),
        "linear_attn.norm.weight": (DELTA_HEAD_DIM,),
    }


def layer_sizes(shape: Shape, layer: int) -> dict[str, tuple[int, ...]]:
    block: dict[str, tuple[int, ...]] = {f"{name}.weight": size for name, size in shape.linear_layers(layer).items()}
    block |= {f"{name}_layernorm.weight": (shape.hidden,) for name in ("input", "post_attention")}
    if shape.is_recurrent(layer):
        block |= delta_net_sizes(shape)
    elif shape.model_type == "qwen2":
        block |= {f"self_attn.{name}_proj.bias": block[f"self_attn.{name}_proj.weight"][:1] for name in "qkv"}
    else:
        block |= {f"self_attn.{name}_norm.weight": (shape.head_dim,) for name in "qk"}
    return block


def tensor_sizes(shape: Shape) -> dict[str, tuple[int, ...]]:
    sizes: dict[str, tuple[int, ...]] = {
        "model.embed_tokens.weight": (shape.vocabulary, shape.hidden),
        "lm_head.weight": (shape.vocabulary, shape.hidden),
        "model.norm.weight": (shape.hidden,),
    }
    for layer in range(shape.layers):
        sizes |= {f"model.layers.{layer}.{name}": size for name, size in layer_sizes(shape, layer).items()}
    return sizes


def write_tensor(path: Path, offset: int, name: str, count: int) -> None:
    # The tests of these scripts run without NumPy.
    import numpy as np

    if name.endswith("norm.weight"):
        values = np.ones(count, np.float32)
    else:
        values = np.random.default_rng(offset).standard_normal(count, np.float32)
        values *= 0.02
    with path.open("r+b") as file:
        file.seek(offset)
        # A bf16 number is the upper half of an f32 number.
        file.write(values.view(np.uint16)[1::2].tobytes())


def write_weights(shape: Shape, path: Path) -> None:
    tensors: dict[str, object] = {"__metadata__": {"format": "pt"}}
    places = []
    end = 0
    for name, size in tensor_sizes(shape).items():
        count = math.prod(size)
        tensors[name] = {"dtype": "BF16", "shape": size, "data_offsets": [end, end + 2 * count]}
        places.append((end, name, count))
        end += 2 * count

    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    path.write_bytes(struct.pack("<Q", len(header)) + header)
    with ThreadPoolExecutor() as pool:
        jobs = [pool.submit(write_tensor, path, 8 + len(header) + start, name, count) for start, name, count in places]
    for job in jobs:
        job.result()


def write_tokenizer(shape: Shape, real_model: Path, folder: Path) -> None:
    """Copies the real model's tokenizer, and fills it up to the shape's vocabulary."""
    tokenizer = json.loads((real_model / "tokenizer.json").read_bytes())
    vocabulary = tokenizer["model"]["vocab"]
    for token in range(len(vocabulary), shape.vocabulary):
        vocabulary[f"Ġw{token}"] = token
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    shutil.copyfile(real_model / "tokenizer_config.json", folder / "tokenizer_config.json")


def write_random_model(shape: Shape, real_model: Path, folder: Path) -> None:
    # The config is written last, so only a complete model has one.
    if (folder / "config.json").exists():
        return

    folder.mkdir(parents=True, exist_ok=True)
    write_tokenizer(shape, real_model, folder)
    write_weights(shape, folder / WEIGHTS)
    config = {
        "architectures": [f"{shape.model_type.removesuffix('_text').capitalize()}ForCausalLM"],
        "model_type": shape.model_type,
        "hidden_size": shape.hidden,
        "intermediate_size": shape.intermediate,
        "num_hidden_layers": shape.layers,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.kv_heads,
        "head_dim": shape.head_dim,
        "vocab_size": shape.vocabulary,
        "max_position_embeddings": 32768,
        "rms_norm_eps": 1e-6,
        "rope_theta": 10000.0,
        "hidden_act": "silu",
        "tie_word_embeddings": False,
        "torch_dtype": "bfloat16",
        "bos_token_id": 1,
        "eos_token_id": 2,
    }
    if shape.delta_heads:
        config |= {
            "layer_types": [LAYER_TYPES[shape.is_recurrent(layer)] for layer in range(shape.layers)],
            "linear_num_key_heads": shape.delta_heads,
            "linear_num_value_heads": shape.delta_heads,
            "linear_key_head_dim": DELTA_HEAD_DIM,
            "linear_value_head_dim": DELTA_HEAD_DIM,
            "linear_conv_kernel_dim": CONVOLUTION_KERNEL,
            "partial_rotary_factor": 0.25,
        }
    (folder / "config.json").write_text(json.dumps(config))
