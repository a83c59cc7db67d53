#!/usr/bin/env python3
"""Times the second step of TRL's SFTTrainer or GRPOTrainer on a CPU, alone or with Unsloth's CPU backend.

Prints a JSON object with its seconds and the peak memory. `bench/figures/family_race.py` runs this script.
"""

import argparse
import importlib
import json
import random
import resource
import time
import zlib
from typing import Any

STEPS = 2
RANK = 16
# Tina adapts these linear layers, and also Gemma 4's two small per-layer projections.
TARGETS = [f"{name}_proj" for name in ("q", "k", "v", "o", "gate", "up", "down", "in", "out")]
TARGETS += ["in_proj_qkv", "w1", "w2", "w3"]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", choices=["trl", "unsloth"])
    parser.add_argument("method", choices=["sft", "grpo"])
    parser.add_argument("--model", required=True, help="a folder of make_families.py")
    parser.add_argument("--prompts", type=int, required=True, help="prompts of a step")
    parser.add_argument("--group", type=int, required=True, help="completions of a prompt")
    parser.add_argument("--prompt", type=int, required=True, help="tokens of a prompt")
    parser.add_argument("--completion", type=int, required=True, help="tokens of a completion")
    parser.add_argument("--micro", type=int, required=True, help="sequences of one pass")
    return parser.parse_args()


def load(options: argparse.Namespace) -> tuple[Any, Any]:
    """Returns the model with its adapter, and the tokenizer. Activation checkpointing would only cost time."""
    lora = {"r": RANK, "lora_alpha": 2 * RANK, "target_modules": TARGETS}
    if options.program == "unsloth":
        # Unsloth patches transformers and TRL, so it must be imported before them. It chooses the dtype itself.
        fast = importlib.import_module("unsloth").FastLanguageModel
        model, tokenizer = fast.from_pretrained(options.model, load_in_4bit=False, use_gradient_checkpointing=False)
        return fast.get_peft_model(model, **lora, use_gradient_checkpointing=False), tokenizer

    common, peft, transformers = map(importlib.import_module, ["common", "peft", "transformers"])
    model = common.load(options.model, common.fastest_dtype(options.micro * options.completion))
    model = peft.get_peft_model(model, peft.LoraConfig(**lora, task_type="CAUSAL_LM"), autocast_adapter_dtype=False)
    return model, transformers.AutoTokenizer.from_pretrained(options.model)


def words(count: int) -> str:
    return " ".join(f"w{random.randrange(10, 60_000)}" for _ in range(count))


def varied_reward(completions: list[str], **_: object) -> list[float]:
    return [zlib.crc32(text.encode()) % 1000 / 1001 for text in completions]


def new_trainer(options: argparse.Namespace) -> Any:
    model, tokenizer = load(options)
    datasets, torch, trl = map(importlib.import_module, ["datasets", "torch", "trl"])
    prompts = [words(options.prompt) for _ in range(STEPS * options.prompts)]
    shared = {
        "output_dir": "trainer",
        "use_cpu": True,
        "bf16": model.dtype == torch.bfloat16,
        "max_steps": STEPS,
        "per_device_train_batch_size": options.micro,
        "gradient_accumulation_steps": options.prompts * options.group // options.micro,
        "gradient_checkpointing": False,
        "learning_rate": 1e-6,
        "save_strategy": "no",
        "report_to": "none",
    }
    if options.method == "sft":
        # The trainer adds the end token.
        rows = [{"prompt": prompt, "completion": " " + words(options.completion - 1)} for prompt in prompts]
        dataset, config = datasets.Dataset.from_list(rows), trl.SFTConfig(**shared)
        return trl.SFTTrainer(model=model, args=config, train_dataset=dataset, processing_class=tokenizer)

    dataset = datasets.Dataset.from_list([{"prompt": prompt} for prompt in prompts])
    config = trl.GRPOConfig(**shared, num_generations=options.group, max_completion_length=options.completion, beta=0.04)
    return trl.GRPOTrainer(model, varied_reward, config, train_dataset=dataset, processing_class=tokenizer)


def main() -> None:
    trainer = new_trainer(parse_options())
    times: list[float] = []
    clock = importlib.import_module("transformers").TrainerCallback()
    clock.on_step_end = lambda *_, **__: times.append(time.perf_counter())
    trainer.add_callback(clock)
    trainer.train()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(json.dumps({"seconds": times[-1] - times[-2], "peak_mib": peak}))


if __name__ == "__main__":
    main()
