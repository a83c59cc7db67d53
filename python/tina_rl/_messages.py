"""Rewrites the binary's messages for a script, which has arguments where a command line has flags and config keys."""

from __future__ import annotations

import re

_ARGUMENTS = {
    "algorithm.advantage": "scale_rewards",
    "algorithm.clip_high": "epsilon_high",
    "algorithm.clip_low": "epsilon",
    "algorithm.completions_per_prompt": "num_generations",
    "algorithm.iterations": "num_iterations",
    "algorithm.kl_beta": "beta",
    "algorithm.kl_estimator": "use_bias_correction_kl",
    "algorithm.loss": "loss_type",
    "algorithm.mask_truncated": "mask_truncated_completions",
    "algorithm.multi_objective_aggregation": "multi_objective_aggregation",
    "algorithm.prompts_per_step": "per_device_train_batch_size",
    "data.chat_template_kwargs": "chat_template_kwargs",
    "data.held_out": "eval_dataset",
    "data.held_out_source": "eval_dataset",
    "data.max_prompt_tokens": "max_prompt_length",
    "data.shuffle": "shuffle_dataset",
    "data.source": "train_dataset",
    "eval.samples": "num_generations_eval",
    "learner.beta1": "adam_beta1",
    "learner.beta2": "adam_beta2",
    "learner.decay": "lr_scheduler_type",
    "learner.eps": "adam_epsilon",
    "learner.lr": "learning_rate",
    "learner.max_grad_norm": "max_grad_norm",
    "learner.min_lr_ratio": "lr_scheduler_kwargs",
    "learner.warmup_steps": "warmup_steps",
    "learner.weight_decay": "weight_decay",
    "lora.alpha": "lora_alpha",
    "lora.dropout": "lora_dropout",
    "lora.rank": "LoraConfig.r",
    "lora.rslora": "use_rslora",
    "lora.target_modules": "target_modules",
    "model.source": "model",
    "run.dir": "output_dir",
    "run.name": "output_dir",
    "run.seed": "seed",
    "run.steps": "max_steps",
    "sampling.max_tokens": "max_completion_length",
    "sampling.min_p": "min_p",
    "sampling.regex": "vllm_structured_outputs_regex",
    "sampling.stop": "generation_kwargs",
    "sampling.stop_token_ids": "generation_kwargs",
    "sampling.temperature": "temperature",
    "sampling.top_k": "top_k",
    "sampling.top_p": "top_p",
}
_KEY = re.compile(r"(?<![\w./'\"])[a-z]+\.[a-z_0-9]+(?![\w/])")
_FLAGS = {
    r"--device[ =]([\w:]*\w)": r"tina={'learner.device': '\1', 'rollout.workers': [{'device': '\1'}]}",
    r"--set[ =]model\.backend=torch": "tina={'model.backend': 'torch'}",
    r"--set[ =]([\w.]+)=([^\s,;`]*[^\s,;.`])": r"tina={'\1': \2}",
    r"--resume\b": "train(resume_from_checkpoint=True)",
    r"--overwrite\b": "train() without resume_from_checkpoint",
}


def in_script_terms(text: str) -> str:
    """Names the argument behind each config key, and replaces flags by what a script can do."""
    text, advice, _ = text.partition("Restore the old values")
    if advice:
        text += f"{advice}, or train without resume_from_checkpoint"
    for flag, replacement in _FLAGS.items():
        text = re.sub(flag, replacement, text)
    return _KEY.sub(lambda key: f"{_ARGUMENTS[key[0]]} ({key[0]})" if key[0] in _ARGUMENTS else key[0], text)
