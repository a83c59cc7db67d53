#!/usr/bin/env python3
"""Trains with TRL what a run of Tina has trained: the same adapter, prompts, rewards, batch and learning rate.

A run with a warm-up first learns from its right answers (SFTTrainer), and then from rewards (GRPOTrainer). Prints a
JSON object for the state before and after each evaluated step: minutes of training so far, without evaluations, and
the share of held-out problems that are answered right. TRL computes in f32 or in bf16, whichever is faster on this
processor, and always with AdamW, which gets the run's betas and warm-up. Training ends when the accuracy reaches
`--goal`. `race.py` runs this script.
"""

import argparse
import json
import os
import sqlite3
import subprocess
import time
from pathlib import Path
from typing import Any

import tomllib
import torch
from datasets import Dataset
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawTextHelpFormatter
)
parser.add_argument("run", type=Path, help="folder of Tina's run")
parser.add_argument("adapter", type=Path, help="the adapter before the first step")
parser.add_argument("--tina", default="target/release/tina", help="the program")
parser.add_argument("--every", type=int, default=2, help="steps from one evaluation to the next")
parser.add_argument("--passes", type=int, default=1, help="passes of a step, for less memory")
parser.add_argument(
    "--goal", type=float, default=float("inf"), help="accuracy at which training ends"
)
parser.add_argument(
    "--options", type=json.loads, default={}, help="more arguments of TRL's config, as JSON"
)
args = parser.parse_args()

config = tomllib.loads((args.run / "config.toml").read_text())
algorithm, learner, sampling = (config[name] for name in ("algorithm", "learner", "sampling"))
sft = config["sft"]
warm_up = sft["steps"]
torch.set_num_threads(len(os.sched_getaffinity(0)))
torch.manual_seed(config["run"]["seed"])


def prompts(purpose: str, first: int = 0, last: int = 1 << 30) -> list[dict[str, str]]:
    """The prompts of these steps of Tina's run in their order, as the model reads them."""
    query = (
        "SELECT text, gold FROM prompts WHERE purpose = ? AND step BETWEEN ? AND ? "
        "ORDER BY step, group_id"
    )
    journal = sqlite3.connect(f"file:{args.run}/run.db?mode=ro", uri=True)
    found = journal.execute(query, (purpose, first, last)).fetchall()
    return [{"prompt": text, "gold": gold} for text, gold in found]


def score(prompts: list[str], completions: list[str], gold: list[str], **_: Any) -> list[float]:
    """The rewards that Tina gives. TRL calls this with more arguments."""
    # Without the prompt, a completion that repeats all labels of the instruction would count as right.
    lines = [
        json.dumps({"prompt": prompt, "completion": text, "reference": answer})
        for prompt, text, answer in zip(prompts, completions, gold, strict=True)
    ]
    command = [args.tina, "reward", str(args.run / "config.toml")]
    began = time.perf_counter()
    done = subprocess.run(
        command, input="\n".join(lines), text=True, check=True, stdout=subprocess.PIPE
    )
    # A normal TRL script computes its rewards without starting a process, so this time isn't counted.
    evaluation.began += time.perf_counter() - began
    return [json.loads(line)["reward"] for line in done.stdout.splitlines()]


class Evaluation(TrainerCallback):
    """Answers the held-out problems greedily, and takes the time of training alone."""

    def __init__(self) -> None:
        """Begins before the first step."""
        held_out = prompts("eval")
        # Each evaluation of the run has the same problems.
        self.problems = list({one["prompt"]: one for one in held_out}.values())
        self.seconds = 0.0
        self.began = 0.0
        self.steps = 0

    def report(self, model: Any) -> float:
        """Prints and returns the accuracy of the model. Without held-out problems, it prints null and returns 0."""
        was_training = model.training
        model.eval()
        right = 0.0
        for first in range(0, len(self.problems), 50):
            part = self.problems[first : first + 50]
            texts = [one["prompt"] for one in part]
            batch = tokenizer(texts, return_tensors="pt", padding=True, add_special_tokens=False)
            with torch.no_grad():
                found = model.generate(
                    **batch, do_sample=False, max_new_tokens=config["eval"]["max_tokens"]
                )
            answers = tokenizer.batch_decode(
                found[:, batch["input_ids"].shape[1] :], skip_special_tokens=True
            )
            right += sum(score(texts, answers, [one["gold"] for one in part]))
        model.train(was_training)
        accuracy = right / len(self.problems) if self.problems else None
        line = {"step": self.steps, "minutes": self.seconds / 60, "accuracy": accuracy}
        print(json.dumps(line), flush=True)
        return accuracy or 0.0

    def on_step_begin(self, _args: Any, _state: Any, _control: Any, **_: Any) -> None:
        """Starts the clock, which also counts sampling."""
        self.began = time.perf_counter()

    def on_step_end(self, _args: Any, _state: Any, _control: Any, **kwargs: Any) -> None:
        """Stops it."""
        self.seconds += time.perf_counter() - self.began
        self.steps += 1
        is_last = self.steps == config["run"]["steps"]
        if (self.steps % args.every == 0 or is_last) and self.report(kwargs["model"]) >= args.goal:
            raise SystemExit


def seconds_of_a_pass(dtype: torch.dtype) -> float:
    """Times a forward and a backward pass of the base model in this type, after one that isn't timed."""
    base = AutoModelForCausalLM.from_pretrained(source, revision=revision, dtype=dtype).requires_grad_(False)
    tokens = torch.arange(8 * 32).reshape(8, 32)
    seconds = 0.0
    for _ in range(2):
        began = time.perf_counter()
        inputs = base.get_input_embeddings()(tokens).requires_grad_()
        base(inputs_embeds=inputs, labels=tokens).loss.backward()
        seconds = time.perf_counter() - began
    return seconds


source, _, revision = config["model"]["source"].removeprefix("hf:").partition("@")
revision = revision or "main"
tokenizer = AutoTokenizer.from_pretrained(source, revision=revision, padding_side="left")
fastest = min((torch.float32, torch.bfloat16), key=seconds_of_a_pass)
print(f"TRL computes in {'bf16' if fastest == torch.bfloat16 else 'f32'}", flush=True)
model = AutoModelForCausalLM.from_pretrained(source, revision=revision, dtype=fastest)
model = PeftModel.from_pretrained(model, args.adapter, is_trainable=True)
evaluation = Evaluation()
shared = {
    "output_dir": str(args.run / "trl"),
    "use_cpu": True,
    "bf16": fastest == torch.bfloat16,
    "gradient_checkpointing": False,
    "gradient_accumulation_steps": args.passes,
    "seed": config["run"]["seed"],
    "max_grad_norm": learner["max_grad_norm"],
    "weight_decay": learner["weight_decay"],
    "adam_beta1": learner["beta1"],
    "adam_beta2": learner["beta2"],
    "save_strategy": "no",
    "report_to": "none",
    "logging_steps": 1,
    # The problems come in the order of Tina's run.
    "train_sampling_strategy": "sequential",
    **args.options,
}
evaluation.report(model)

if warm_up > 0:
    examples = [
        {"prompt": one["prompt"], "completion": one["gold"]} for one in prompts("train", 1, warm_up)
    ]
    # As in Tina, the rate falls in a straight line, and one that falls begins higher.
    floor = sft["min_lr_ratio"]
    rate = sft.get("lr", (10 if floor < 1 else 2) * learner["lr"])
    supervised = SFTTrainer(
        model=model,
        train_dataset=Dataset.from_list(examples),
        processing_class=tokenizer,
        callbacks=[evaluation],
        args=SFTConfig(
            max_steps=warm_up,
            per_device_train_batch_size=algorithm["prompts_per_step"] // args.passes,
            learning_rate=rate,
            lr_scheduler_type="polynomial" if floor < 1 else "constant",
            lr_scheduler_kwargs={"lr_end": floor * rate} if floor < 1 else {},
            warmup_steps=sft["warmup_steps"],
            completion_only_loss=True,
            **shared,
        ),
    )
    supervised.train()

if config["run"]["steps"] > warm_up:
    GRPOTrainer(
        model=model,
        reward_funcs=score,
        train_dataset=Dataset.from_list(prompts("train", warm_up + 1)),
        processing_class=tokenizer,
        callbacks=[evaluation],
        args=GRPOConfig(
            max_steps=config["run"]["steps"] - warm_up,
            shuffle_dataset=False,
            per_device_train_batch_size=algorithm["prompts_per_step"]
            * algorithm["completions_per_prompt"]
            // args.passes,
            num_generations=algorithm["completions_per_prompt"],
            max_completion_length=sampling["max_tokens"],
            temperature=sampling["temperature"],
            top_p=sampling["top_p"],
            loss_type=algorithm["loss"],
            beta=algorithm["kl_beta"],
            learning_rate=learner["lr"],
            lr_scheduler_type="cosine_with_min_lr",
            lr_scheduler_kwargs={"min_lr_rate": learner["min_lr_ratio"]},
            warmup_steps=learner["warmup_steps"],
            **shared,
        ),
    ).train()
