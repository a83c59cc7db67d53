"""Compares tiny random models of the families that Tina runs with transformers, PEFT and llama.cpp.

    families.py TOKENIZER    # a folder with tokenizer.json and tokenizer_config.json

TINA names the program, and llama-quantize must be on the path.
"""

import json
import os
import pathlib
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Mapping

import k_quants
import torch
import xllamacpp
from peft import LoraConfig, PeftModel, get_peft_model
from tokenizers import AddedToken, Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, PreTrainedModel

YARN = {
    "rope_type": "yarn",
    "rope_theta": 1e6,
    "factor": 16.0,
    "original_max_position_embeddings": 16,
    "beta_fast": 32.0,
    "beta_slow": 1.0,
    "mscale": 1.0,
    "mscale_all_dim": 1.0,
    "llama_4_scaling_beta": 0.1,
}
MULTIPLIERS = {
    "embedding_multiplier": 12.0,
    "attention_multiplier": 0.1,
    "residual_multiplier": 0.22,
    "logits_scaling": 0.5,
}
DELTA_NET = {
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
}
GEMMA3 = {
    "layer_types": ["sliding_attention"] * 3 + ["full_attention", "sliding_attention"],
    "sliding_window": 24,
    "query_pre_attn_scalar": 20,
}
GEMMA4 = {
    "layer_types": ["sliding_attention", "full_attention", "sliding_attention", "sliding_attention", "full_attention"],
    "sliding_window": 24,
    "global_head_dim": 64,
    "num_kv_shared_layers": 2,
    "use_double_wide_mlp": True,
    "hidden_size_per_layer_input": 16,
    "final_logit_softcapping": 10.0,
}
# What each family has beside the sizes, and whether a GGUF file can hold it.
FAMILIES: dict[str, tuple[Mapping[str, object], bool]] = {
    "llama": ({}, True),
    # A window that is shorter than the test's sequence.
    "mistral": ({"sliding_window": 24}, False),
    "qwen2": ({}, True),
    "qwen3": ({}, True),
    "smollm3": ({}, True),
    "ministral3": ({"rope_parameters": YARN}, True),
    "mistral3": ({"rope_parameters": YARN}, True),
    "phi3": (
        {
            "partial_rotary_factor": 0.75,
            "original_max_position_embeddings": 128,
            "rope_parameters": {
                "rope_type": "longrope",
                "rope_theta": 1e4,
                "partial_rotary_factor": 0.75,
                "original_max_position_embeddings": 128,
                "short_factor": [1.0 + i / 10 for i in range(12)],
                "long_factor": [2.0 + i for i in range(12)],
            },
        },
        False,
    ),
    "granite": (MULTIPLIERS, True),
    "granitemoehybrid": (
        MULTIPLIERS
        | {
            "shared_intermediate_size": 192,
            "num_local_experts": 0,
            "num_experts_per_tok": 0,
            "layer_types": ["attention"] * 5,
            "position_embedding_type": "rope",
        },
        True,
    ),
    "qwen3_5_text": (DELTA_NET, True),
    "qwen3_5": (DELTA_NET, True),
    "lfm2": ({"layer_types": ["conv", "conv", "full_attention", "conv", "full_attention"]}, True),
    "gemma3_text": (GEMMA3, False),
    "gemma3": (GEMMA3 | {"rope_parameters": {"full_attention": {"rope_type": "linear", "factor": 8.0}}}, False),
    "gemma4_text": (GEMMA4, False),
    "gemma4": (GEMMA4, False),
}
VISION = {
    "model_type": "pixtral",
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 28,
    "patch_size": 14,
}
ENCODER = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
# Families with a part for images: what the rest is called, and a small such part.
WITH_IMAGES: dict[str, tuple[str, Mapping[str, object]]] = {
    "mistral3": ("ministral3", VISION),
    "qwen3_5": (
        "qwen3_5_text",
        {"depth": 1, "hidden_size": 32, "num_heads": 2, "intermediate_size": 32, "out_hidden_size": 128},
    ),
    "gemma3": ("gemma3_text", ENCODER),
    "gemma4": ("gemma4_text", ENCODER | {"position_embedding_size": 16}),
}
SIZES = {
    "vocab_size": 49152,
    "hidden_size": 128,
    "intermediate_size": 192,
    "num_hidden_layers": 5,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 256,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 2,
}
# A reward that a model of random weights can learn: the share of vowels.
REWARD = """
import json, sys
for line in sys.stdin:
    ask = json.loads(line)
    text = ask["completion"]
    reward = sum(letter in "aeiou" for letter in text) / max(len(text), 1)
    print(json.dumps({"id": ask["id"], "reward": reward}), flush=True)
"""
RUN = """
run = {{ name = "run", dir = "{place}", steps = 15 }}
model.source = "{place}/bytes"
data = {{ source = "{place}/problems.jsonl", chat = false, held_out = 0 }}
sampling.max_tokens = 8
algorithm = {{ prompts_per_step = 4, completions_per_prompt = 16 }}
learner.lr = 0.01
reward = [{{ kind = "external", name = "vowels", command = ["python3", "{place}/reward.py"] }}]
"""
TOKENS = [(17 * i * i + 5 * i + 40) % 40000 + 20 for i in range(100)]


def tina(*arguments: str, text: str | None = None) -> str:
    """What the program prints."""
    command = [os.environ["TINA"], *arguments]
    return subprocess.run(command, input=text, check=True, stdout=subprocess.PIPE, text=True).stdout


def ours(*arguments: str) -> list[float]:
    """Tina's log-probs of the tokens from the second on."""
    text = json.dumps({"tokens": TOKENS})
    found: list[float] = json.loads(tina("logprobs", "--dtype", "f32", *arguments, text=text))["logprobs"]
    return found


def theirs(model: torch.nn.Module) -> list[float]:
    """The same by transformers."""
    tokens = torch.tensor([TOKENS])
    with torch.no_grad():
        logits = model(tokens[:, :-1]).logits.log_softmax(-1)
    found: list[float] = logits.gather(-1, tokens[:, 1:, None])[0, :, 0].tolist()
    return found


def llama_cpp(file: pathlib.Path) -> list[tuple[int, float]]:
    """Likeliest tokens after a prompt, with their log-probs, by llama.cpp."""
    params = xllamacpp.CommonParams()
    params.model.path = str(file)
    params.n_ctx, params.n_parallel, params.warmup = 256, 1, False
    server = xllamacpp.Server(params)
    greedy = {"prompt": TOKENS[:60], "temperature": 0, "max_tokens": 8, "n_probs": 1, "cache_prompt": False}
    said = server.handle_completions({**greedy, "ignore_eos": True})
    return [(token["id"], token["logprob"]) for token in said["choices"][0]["logprobs"]["content"]]


def apart(name: str, one: list[float], other: list[float], bound: float) -> None:
    """Fails where any two numbers are further apart."""
    worst = max(abs(a - b) for a, b in zip(one, other, strict=True))
    print(f"{name}: {worst:.1e} apart at most, {bound:.0e} allowed", flush=True)
    assert worst < bound, name


def random_model(family: str, vocabulary: int = SIZES["vocab_size"]) -> PreTrainedModel:
    """A tiny model whose parts all matter."""
    torch.manual_seed(7)
    sizes = {**SIZES, **FAMILIES[family][0], "vocab_size": vocabulary}
    if family.startswith("gemma4"):
        sizes["vocab_size_per_layer_input"] = vocabulary
    if family in WITH_IMAGES:
        text, vision = WITH_IMAGES[family]
        text_config = AutoConfig.for_model(text, **sizes).to_dict()
        config = AutoConfig.for_model(family, text_config=text_config, vision_config=vision)
        model = AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    else:
        config = AutoConfig.for_model(family, **sizes)
        model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    with torch.no_grad():
        for name, weight in model.named_parameters():
            # Norms are near 1.
            if weight.dim() > 1:
                weight.mul_(4.0)
            elif name.endswith("weight"):
                weight.add_(torch.randn_like(weight) * 0.2)
            # Gemma 4 doesn't scale its scores. As in the trained models, the norm of its keys does.
            if family.startswith("gemma4") and name.endswith("k_norm.weight"):
                weight.mul_(0.2)
    if family == "mistral3":
        # As Ministral 3 8B: an output projection of its own, though the saved config says that it is the embedding.
        model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach().roll(1, 0))
    return model.eval()


def check(family: str, folder: pathlib.Path, tokenizer: pathlib.Path) -> None:
    """One family, in a folder that is there for it."""
    has_gguf = FAMILIES[family][1]
    model = random_model(family)
    base, text = folder / "base", folder / "text"
    model.save_pretrained(base)
    shutil.copytree(tokenizer, text, ignore=shutil.ignore_patterns("*.safetensors"))
    for name in ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"]:
        shutil.copy(tokenizer / name, base)
    apart(f"{family}, transformers", ours("--model", str(base)), theirs(model), 1e-4)
    if family != "mistral3":  # Its text part has no class of its own.
        # Trainers load the text part alone, and what they save keeps the names that the whole has.
        alone = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32).eval()
        alone.save_pretrained(text)
        apart(f"{family}, saved again", ours("--model", str(text)), theirs(alone), 1e-4)

    linears = [name for name, part in model.named_modules() if isinstance(part, torch.nn.Linear)]
    # Tina adapts neither images nor the gates of delta nets.
    others = re.compile("vision|visual|in_proj_[abz]")
    targets = [name for name in linears if ".layers." in name and not others.search(name)]
    lora = LoraConfig(r=4, lora_alpha=8, target_modules=targets, init_lora_weights=False)
    adapted = get_peft_model(model, lora).eval()
    adapted.save_pretrained(folder / "adapter")
    found = ours("--model", str(base), "--adapter", str(folder / "adapter"))
    apart(f"{family}, PEFT", found, theirs(adapted), 1e-4)

    export = ["export", str(folder / "adapter"), "--model", str(base), "--dtype", "f32", "--out"]
    tina(*export[:4], "--format", "peft", "--out", str(folder / "again"))
    again = PeftModel.from_pretrained(random_model(family), folder / "again").eval()
    apart(f"{family}, PEFT again", found, theirs(again), 1e-4)

    merged = folder / "merged"
    tina(*export, str(merged))
    exported = AutoModelForCausalLM.from_pretrained(merged, dtype=torch.float32).eval()
    apart(f"{family}, exported folder", found, theirs(exported), 1e-4)
    if has_gguf:
        file = folder / "model.gguf"
        tina(*export, str(file))
        apart(f"{family}, GGUF read again", found, ours("--model", str(file)), 1e-4)
        answer = llama_cpp(file)
        tokens = torch.tensor([TOKENS[:60] + [token for token, _ in answer]])
        with torch.no_grad():
            logits = exported(tokens).logits.log_softmax(-1)[0, 59:-1]
        expected = [row[token].item() for row, (token, _) in zip(logits, answer, strict=True)]
        apart(f"{family}, llama.cpp", [logprob for _, logprob in answer], expected, 5e-2)
        for kind in k_quants.KINDS:
            quantized = folder / f"{kind}.gguf"
            tina(*export[:4], "--dtype", kind, "--out", str(quantized))
            k_quants.compare(family, file, quantized, kind)


def learns(family: str, folder: pathlib.Path) -> None:
    """A short run of `tina up` with a model whose tokens are single bytes: its reward rises."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={byte: at for at, byte in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.add_special_tokens([AddedToken("<|end|>", special=True)])
    random_model(family, vocabulary=264).save_pretrained(folder / "bytes")
    tokenizer.save(str(folder / "bytes/tokenizer.json"))
    (folder / "bytes/tokenizer_config.json").write_text(json.dumps({"eos_token": "<|end|>"}))
    (folder / "reward.py").write_text(REWARD)
    problems = [json.dumps({"question": f"Say {word}", "answer": "a"}) for word in "abcdefgh"]
    (folder / "problems.jsonl").write_text("\n".join(problems))
    (folder / "run.toml").write_text(RUN.format(place=folder))
    tina("up", str(folder / "run.toml"), "--json")
    groups = "select avg(reward) from completions group by group_id order by group_id"
    rewards = [reward for (reward,) in sqlite3.connect(folder / "run/run.db").execute(groups)]
    first, last = sum(rewards[:4]) / 4, sum(rewards[-4:]) / 4
    print(f"{family}, reward: {first:.2f}, after 15 steps {last:.2f}", flush=True)
    assert last > first + 0.3, family


if __name__ == "__main__":
    for one in sys.argv[2:] or FAMILIES:
        with tempfile.TemporaryDirectory() as place:
            check(one, pathlib.Path(place), pathlib.Path(sys.argv[1]))
            learns(one, pathlib.Path(place))
