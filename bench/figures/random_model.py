"""Writes a small model with random weights, so that a slow machine can time steps as short as those of a fast one."""

import json
import math
import random
import struct
from pathlib import Path

# The layers are those of SmolLM2-135M, which has 30 of them.
LAYERS = 4
HIDDEN = 576
INTERMEDIATE = 1536
HEADS = 9
KV_HEADS = 3
# All tokens are about equally likely, so with this many end tokens a completion has a dozen tokens on average.
END_TOKENS = [f"<|end_{number}|>" for number in range(8)]
SPECIAL_TOKENS = [*END_TOKENS, "<unk>"]
VOCABULARY = [*SPECIAL_TOKENS, "\n", *map(chr, range(ord(" "), ord("~") + 1))]
# Each character is a token, so prompts are cut to the number of tokens that they have in a real vocabulary.
CHAT_TEMPLATE = "{% for message in messages %}{{ message['content'][:16] }}{% endfor %}"
BF16_ONE = b"\x80\x3f"


def tensor_shapes() -> dict[str, list[int]]:
    kv_size = HIDDEN // HEADS * KV_HEADS
    layer = {
        "input_layernorm": [HIDDEN],
        "self_attn.q_proj": [HIDDEN, HIDDEN],
        "self_attn.k_proj": [kv_size, HIDDEN],
        "self_attn.v_proj": [kv_size, HIDDEN],
        "self_attn.o_proj": [HIDDEN, HIDDEN],
        "post_attention_layernorm": [HIDDEN],
        "mlp.gate_proj": [INTERMEDIATE, HIDDEN],
        "mlp.up_proj": [INTERMEDIATE, HIDDEN],
        "mlp.down_proj": [HIDDEN, INTERMEDIATE],
    }
    shapes = {f"model.layers.{at}.{name}.weight": shape for at in range(LAYERS) for name, shape in layer.items()}
    shapes["model.embed_tokens.weight"] = [len(VOCABULARY), HIDDEN]
    shapes["model.norm.weight"] = [HIDDEN]
    shapes["lm_head.weight"] = [len(VOCABULARY), HIDDEN]
    return shapes


def random_bf16(rng: random.Random, count: int) -> bytes:
    """Returns numbers of either sign whose magnitudes are between 2^-7 and 2^-5."""
    values = bytearray(rng.randbytes(2 * count))
    values[1::2] = values[1::2].translate(bytes([0x3C, 0xBC] * 128))
    return bytes(values)


def write_weights(path: Path) -> None:
    rng = random.Random(1)
    header: dict[str, object] = {}
    data = bytearray()
    for name, shape in tensor_shapes().items():
        start = len(data)
        data += BF16_ONE * HIDDEN if "norm" in name else random_bf16(rng, math.prod(shape))
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, len(data)]}

    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(struct.pack("<Q", len(text)) + text + data)


def write(folder: Path) -> None:
    ids = {token: number for number, token in enumerate(VOCABULARY)}
    config = {
        "model_type": "llama",
        "vocab_size": len(VOCABULARY),
        "hidden_size": HIDDEN,
        "intermediate_size": INTERMEDIATE,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": HEADS,
        "num_key_value_heads": KV_HEADS,
        "max_position_embeddings": 512,
        "rms_norm_eps": 1e-5,
        "rope_theta": 10000.0,
        "hidden_act": "silu",
        "tie_word_embeddings": False,
        "eos_token_id": [ids[token] for token in END_TOKENS],
        "torch_dtype": "bfloat16",
    }
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    tokenizer = {
        "version": "1.0",
        "added_tokens": [{"id": ids[token], "content": token, **flags} for token in SPECIAL_TOKENS],
        "pre_tokenizer": {"type": "Split", "pattern": {"Regex": r"[\s\S]"}, "behavior": "Isolated", "invert": False},
        "decoder": {"type": "Fuse"},
        "model": {"type": "WordLevel", "vocab": ids, "unk_token": "<unk>"},
    }
    tokenizer_config = {"chat_template": CHAT_TEMPLATE, "eos_token": END_TOKENS[0]}

    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer_config))
    write_weights(folder / "model.safetensors")
