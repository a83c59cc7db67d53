"""Translates the trainers' arguments to Tina's config keys (docs/keys.md).

Every key whose default differs from TRL's is written out, so that the same arguments give the same run.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._generation import sampling_keys
from tina_rl.config import (
    AsyncGRPOConfig,
    GRPOConfig,
    RLOOConfig,
    RolloutArguments,
    TrainingArguments,
    given,
    refuse_unsupported,
)

Keys = dict[str, Any]


@dataclass(frozen=True)
class Schedule:
    """The length of a run. A step of Tina trains on one batch, and TRL counts each update on it as a step."""

    examples_per_step: int
    steps_per_epoch: int
    steps: int
    updates_per_step: int = 1
    # `transformers` counts an epoch in micro-batches. This is set if the last step of an epoch may have fewer of them.
    epochs_per_full_step: float | None = None

    def epoch_after(self, step: int) -> float:
        epochs, steps = divmod(step, self.steps_per_epoch)
        return epochs + steps * (self.epochs_per_full_step or 1 / self.steps_per_epoch)

    @classmethod
    def of(cls, args: TrainingArguments, examples_per_step: int, steps_per_epoch: int, updates: int = 1) -> Schedule:
        if args.max_steps is not None and args.max_steps > 0:
            steps = math.ceil(args.max_steps / updates)
        else:
            steps = math.ceil(args.num_train_epochs * steps_per_epoch)
        return cls(examples_per_step, steps_per_epoch, steps, updates)


def shared_keys(args: TrainingArguments, schedule: Schedule) -> Keys:
    refuse_unsupported(args)
    if "adamw" not in args.optim or args.optim.startswith(("galore", "apollo", "stable", "schedule_free", "grok")):
        raise UnsupportedError(f"Tina doesn't support optim={args.optim!r}; it trains with AdamW")
    if args.train_sampling_strategy not in ("random", "sequential"):
        raise UnsupportedError(f"Tina doesn't support train_sampling_strategy={args.train_sampling_strategy!r}")
    return {
        "run.seed": args.seed,
        "run.steps": schedule.steps,
        "run.keep_every": 0,
        "run.max_steps_without_signal": 0,
        "data.tokenized": True,
        "data.deduplicate": False,
        "data.max_prompt_tokens": 0,
        "data.held_out": 0,
        "data.shuffle": args.train_sampling_strategy == "random",
        "algorithm.prompts_per_step": schedule.examples_per_step,
        "learner.lr": args.learning_rate,
        "learner.beta1": args.adam_beta1,
        "learner.beta2": args.adam_beta2,
        "learner.eps": args.adam_epsilon,
        "learner.weight_decay": args.weight_decay,
        "learner.max_grad_norm": args.max_grad_norm or 0.0,
        # The trainer requests each evaluation itself.
        "eval.before": False,
        "eval.after": False,
        **_scheduler_keys(args, schedule),
    }


def _scheduler_keys(args: TrainingArguments, schedule: Schedule) -> Keys:
    updates = schedule.steps * schedule.updates_per_step
    warmup_steps = math.ceil(args.get_warmup_steps(updates) / schedule.updates_per_step)

    name, options = args.lr_scheduler_type, dict(args.lr_scheduler_kwargs or {})
    decay, floor = "cosine", 0.0
    if name in ("constant", "constant_with_warmup"):
        # `transformers` ignores the options of these two.
        floor, options = 1.0, {}
        warmup_steps = 0 if name == "constant" else warmup_steps
    elif name == "linear":
        decay = "linear"
    elif name == "polynomial" and options.pop("power", 1.0) == 1.0:
        decay, floor = "linear", options.pop("lr_end", 1e-7) / args.learning_rate
    elif name == "cosine_with_min_lr":
        floor = options.pop("min_lr_rate", None) or float(options.pop("min_lr", 0.0)) / args.learning_rate
    elif name == "cosine_with_restarts" and options.pop("num_cycles", 1) == 1:
        pass
    elif name != "cosine" or options.pop("num_cycles", 0.5) != 0.5:
        options["lr_scheduler_type"] = name
    if options:
        raise UnsupportedError(
            f"Tina doesn't support lr_scheduler_type={name!r} with lr_scheduler_kwargs={args.lr_scheduler_kwargs!r}; "
            "use linear, cosine, cosine_with_min_lr, constant or constant_with_warmup"
        )
    return {
        "learner.decay": decay,
        "learner.min_lr_ratio": floor,
        "learner.warmup_steps": warmup_steps,
        "learner.warmup_from_zero": True,
        "learner.schedule_steps": max(schedule.steps, warmup_steps),
    }


def completions_per_step(args: RolloutArguments) -> int:
    return args.per_device_train_batch_size * args.gradient_accumulation_steps


def generation_batch_size(args: RolloutArguments) -> int | None:
    """Returns how many completions the reward functions get at a time, or `None` for a whole step.

    Several generation batches per update all come from the same policy, so Tina can sample them together.
    """
    name, size = "generation_batch_size", given(args.generation_batch_size)
    if size is None and (steps := given(args.steps_per_generation)) is not None:
        name, size = "steps_per_generation", steps * args.per_device_train_batch_size
    batch = completions_per_step(args)
    if size is None or size == batch:
        return None
    if batch % size or size % args.num_generations or args.num_iterations > 1:
        raise UnsupportedError(
            f"Tina doesn't support {name}={getattr(args, name)} here, because it doesn't divide a batch of completions "
            "among several updates; remove the argument, and set the batch size with gradient_accumulation_steps"
        )
    return size


def _rollout_keys(args: RolloutArguments) -> Keys:
    return {
        "algorithm.completions_per_prompt": args.num_generations,
        "algorithm.kl_beta": args.beta,
        "algorithm.iterations": args.num_iterations,
        "algorithm.mask_truncated": args.mask_truncated_completions,
        "learner.full_entropy": True,
        "data.shuffle": args.shuffle_dataset,
        "data.chat_template_kwargs": args.chat_template_kwargs,
        **sampling_keys(args),
    }


def rloo_keys(args: RLOOConfig) -> Keys:
    if args.num_iterations > 1:
        raise UnsupportedError(
            f"Tina doesn't support num_iterations={args.num_iterations} in RLOO, because its loss has no clipping; "
            "for a clipped ratio per sequence, use GRPOConfig(loss_type='grpo', importance_sampling_level='sequence')"
        )
    return {
        **_rollout_keys(args),
        "algorithm.loss": "rloo",
        "algorithm.advantage": "whitened_leave_one_out" if args.normalize_advantages else "leave_one_out",
        "algorithm.kl_in": "reward",
        "algorithm.kl_estimator": "k1",
    }


def async_grpo_keys(args: AsyncGRPOConfig) -> Keys:
    keys = {
        **_rollout_keys(args),
        "algorithm.loss": "dapo",
        "algorithm.advantage": "group",
        "algorithm.max_staleness": args.max_staleness,
        # TRL clips the ratio to the policy that sampled, without Tina's default correction for staleness.
        "algorithm.importance": "none",
        "algorithm.clip_low": args.epsilon,
        "algorithm.clip_high": args.epsilon if args.epsilon_high is None else args.epsilon_high,
    }
    if args.score_centering:
        # TRL then weights each token by its importance ratio in place of clipping it.
        keys["algorithm.importance"] = "token"
        keys["algorithm.importance_mode"] = "mask"
        keys["algorithm.importance_cap"] = args.vllm_importance_sampling_clip_max
    return keys


def grpo_keys(args: GRPOConfig) -> Keys:
    advantages: dict[str | bool, str] = {
        "group": "group",
        True: "group",
        "batch": "batch",
        "none": "unscaled",
        False: "unscaled",
    }
    if args.scale_rewards not in advantages:
        raise ValueError(f"scale_rewards must be 'group', 'batch' or 'none', not {args.scale_rewards!r}")
    is_gdpo = args.multi_objective_aggregation == "normalize_then_sum"
    if args.loss_type == "cispo":
        # TRL's value is the cap of the ratio, and Tina's is the distance of the cap from 1.
        clip_high = (5.0 if args.epsilon_high is None else args.epsilon_high) - 1.0
    else:
        clip_high = args.epsilon if args.epsilon_high is None else args.epsilon_high
    return {
        **_rollout_keys(args),
        "algorithm.loss": _loss_name(args),
        "algorithm.advantage": "whitened" if is_gdpo else advantages[args.scale_rewards],
        "algorithm.multi_objective_aggregation": args.multi_objective_aggregation,
        "algorithm.clip_low": None if args.loss_type == "cispo" else args.epsilon,
        "algorithm.clip_high": clip_high,
        # TRL multiplies the k3 estimator by the probability ratio. On-policy, that has the gradient of k2.
        "algorithm.kl_estimator": "k2" if args.use_bias_correction_kl else "k3",
    }


def _loss_name(args: GRPOConfig) -> str:
    loss = args.loss_type
    if loss not in ("grpo", "dapo", "dr_grpo", "bnpo", "cispo"):
        raise UnsupportedError(f"Tina doesn't support loss_type={loss!r}; use dapo, grpo, dr_grpo, bnpo or cispo")
    if loss == "bnpo":
        # TRL averages over the tokens of a micro-batch, which is one completion or a random part of the batch.
        loss = "grpo" if args.per_device_train_batch_size == 1 else "dapo"
    if args.importance_sampling_level == "token":
        return loss
    if args.importance_sampling_level == "sequence" and loss == "grpo":
        return "gspo"
    if args.importance_sampling_level == "sequence" and args.num_iterations == 1:
        return loss  # All ratios are 1 in the only update, so both levels have the same gradient.
    raise UnsupportedError(
        f"Tina doesn't support importance_sampling_level={args.importance_sampling_level!r} with "
        f"loss_type={args.loss_type!r}; for GSPO, set loss_type='grpo'"
    )
