"""Times TRL's GRPOTrainer with LoRA, colocated vLLM and Liger's kernels. Each batch gets one optimiser step."""

import argparse
import random
import sys
import time
from functools import partial
from typing import Any

import peft
import torch
import transformers
import trl
import vllm
import workloads
from datasets import Dataset
from peer_events import emit, exit_at_once, wait_for_turn
from trl.generation import vllm_generation
from workloads import SHAPES, Batch, Shape, batches

# The rest of the GPU's memory is for weights and KV caches, also those of the programs that wait for their turn.
ACTIVATION_SHARE = 0.56


def now() -> float:
    torch.cuda.synchronize()
    return time.perf_counter()


def fitting_sequences(shape: Shape, batch: Batch) -> int:
    """Returns the largest micro-batch that divides the batch and whose activations fit, or 0 if none does."""
    per_sequence = batch.length * shape.layers * (46 * shape.hidden + 9 * shape.intermediate)
    budget = ACTIVATION_SHARE * torch.cuda.get_device_properties(0).total_memory
    divisors = [size for size in range(1, batch.completions + 1) if batch.completions % size == 0]
    return max((size for size in divisors if size * per_sequence < budget), default=0)


def grpo_config(shape: Shape, batch: Batch) -> trl.GRPOConfig:
    fitting = fitting_sequences(shape, batch)
    micro_batch = max(fitting, 1)
    return trl.GRPOConfig(
        output_dir="trl",
        max_steps=workloads.STEPS,
        beta=batch.kl_beta,
        per_device_train_batch_size=micro_batch,
        gradient_accumulation_steps=batch.completions // micro_batch,
        gradient_checkpointing=fitting == 0,
        num_generations=batch.group,
        max_completion_length=batch.new_tokens,
        temperature=workloads.TEMPERATURE,
        # TRL decodes the tokens itself.
        generation_kwargs={"ignore_eos": True, "stop_token_ids": [], "detokenize": False},
        learning_rate=workloads.LEARNING_RATE,
        lr_scheduler_type="constant",
        bf16=True,
        use_liger_kernel=True,
        model_init_kwargs={"dtype": torch.bfloat16, "attn_implementation": "sdpa"},
        # Sequences of equal length without padding need no mask, which allows SDPA's fastest kernels.
        pad_to_multiple_of=None,
        use_vllm=True,
        vllm_mode="colocate",
        vllm_max_model_length=batch.length + 16,
        vllm_gpu_memory_utilization=0.1,
        # TRL's default would cost it another forward pass.
        vllm_importance_sampling_correction=False,
        save_strategy="no",
        report_to="none",
        logging_steps=1,
        disable_tqdm=True,
    )


def varied_reward(completion_ids: list[list[int]], **_: object) -> list[float]:
    return [sum(tokens) % 1000 / 1001 for tokens in completion_ids]


class TimedTrainer(trl.GRPOTrainer):
    """Replaces each prompt with random tokens, and reports each step."""

    def __init__(self, model: str, shape: Shape, batch: Batch) -> None:
        self.timed_shape = shape
        self.timed_batch = batch
        self.timed_step: dict[str, float] = {}
        lora = peft.LoraConfig(
            r=workloads.RANK,
            lora_alpha=workloads.ALPHA,
            lora_dropout=batch.dropout,
            target_modules=shape.lora_modules(),
            task_type="CAUSAL_LM",
        )
        prompts = [{"prompt": str(seed)} for seed in range(workloads.STEPS * batch.prompts)]
        super().__init__(
            model=model,
            reward_funcs=varied_reward,
            args=grpo_config(shape, batch),
            train_dataset=Dataset.from_list(prompts),
            processing_class=transformers.AutoTokenizer.from_pretrained(model, padding_side="left"),
            peft_config=lora,
        )
        self.remove_callback(transformers.PrinterCallback)
        self.vllm_generation.generate = partial(self.timed_generate, self.vllm_generation.generate)

    def _tokenize_prompts(self, prompts: list[str]) -> tuple[list[list[int]], None]:
        tokens = range(self.timed_shape.vocabulary)
        return [random.Random(seed).choices(tokens, k=self.timed_batch.prompt_tokens) for seed in prompts], None

    def timed_generate(self, generate: Any, *arguments: Any, **named: Any) -> Any:
        began = now()
        results = generate(*arguments, **named)
        self.timed_step = {"sampling_seconds": now() - began, "tokens": sum(map(len, results[1]))}
        return results

    def log(self, logs: dict[str, float], *arguments: Any, **named: Any) -> None:
        if "loss" in logs:
            torch.cuda.synchronize()
            emit("step", **self.timed_step)
            print(logs, f"peak memory: {torch.cuda.max_memory_allocated() / 1e9:.1f} GB", file=sys.stderr)
        super().log(logs, *arguments, **named)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("shape", choices=SHAPES)
    parser.add_argument("batch")
    options = parser.parse_args()
    shape = SHAPES[options.shape]
    batch = batches(options.shape)[options.batch]

    # With a given size, vLLM doesn't measure the free memory, which other programs change while it starts.
    vllm_generation.LLM = partial(vllm_generation.LLM, kv_cache_memory_bytes=batch.kv_bytes(shape))
    trainer = TimedTrainer(options.model, shape, batch)
    # Importing vLLM turns off cuDNN's attention, which is the fastest on Hopper if all batches have one shape.
    torch.backends.cuda.enable_cudnn_sdp(True)

    wait_for_turn(
        f"TRL {trl.__version__} runs with vLLM {vllm.__version__}, transformers {transformers.__version__} and PyTorch "
        f"{torch.__version__}, on micro-batches of {trainer.args.per_device_train_batch_size} sequences."
    )
    trainer.train()
    exit_at_once()


if __name__ == "__main__":
    main()
