"""TRL's `GRPOTrainer`, fed with the completions and rewards of a Tina run instead of its own."""

import statistics
import tempfile
from collections.abc import Callable
from typing import Any

import torch
from datasets import Dataset
from peft import PeftModel
from tina_run import StepState, Tensors, TinaRun
from transformers import AutoModelForCausalLM, AutoTokenizer, PrinterCallback, Trainer, TrainerCallback
from trl import GRPOConfig, GRPOTrainer

# These arguments mirror grpo.toml. They are written out, so that a mistake in reading a config can't hide in both programs.
COMMON_ARGUMENTS: dict[str, Any] = {
    "per_device_train_batch_size": 8,
    "num_generations": 4,
    "temperature": 0.7,
    "max_completion_length": 16,
    "reward_weights": [1.0, 2.0],
    "learning_rate": 5e-5,
    "lr_scheduler_type": "cosine_with_min_lr",
    "lr_scheduler_kwargs": {"min_lr_rate": 0.1},
    "warmup_steps": 2,
    # The paper's trainer is older than this correction.
    "use_bias_correction_kl": False,
    "bf16": False,
    "use_cpu": True,
    "gradient_checkpointing": False,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}
REWARD_NAMES = ["regex", "numeric"]
STEPS = 20

# It gets a step's number and TRL's state after it, and returns whether to go on.
StepHandler = Callable[[int, StepState], bool]


def recorded_reward(name: str) -> Callable[..., list[float]]:
    def reward(recorded_rewards: list[dict[str, float]], **_: Any) -> list[float]:
        return [rewards[name] for rewards in recorded_rewards]

    reward.__name__ = name
    return reward


def trained_parameters(trainer: Trainer) -> Tensors:
    """Returns the adapter's parameters, by their names in an adapter file."""
    parameters = trainer.model.named_parameters()
    return {name.replace(".default.", "."): value for name, value in parameters if value.requires_grad}


def first_moments(trainer: Trainer) -> Tensors:
    state = trainer.optimizer.state
    return {name: state[value]["exp_avg"].clone() for name, value in trained_parameters(trainer).items()}


class ReplayTrainer(GRPOTrainer):
    """Only records the advantages. Everything is computed by TRL."""

    advantages: list[float]

    def _generate_and_score_completions(self, *arguments: Any) -> dict[str, Any]:
        batch: dict[str, Any] = super()._generate_and_score_completions(*arguments)
        self.advantages = batch["advantages"].tolist()
        return batch


class StepReporter(TrainerCallback):
    """Calls a handler after the last update of each batch."""

    def __init__(self, trainer: ReplayTrainer, handler: StepHandler) -> None:
        self.trainer = trainer
        self.handler = handler
        self.updates: list[dict[str, float]] = []

    def on_log(self, args: GRPOConfig, state: Any, control: Any, logs: dict[str, float], **_: Any) -> None:
        if "grad_norm" not in logs:
            return
        self.updates.append(dict(logs))
        if len(self.updates) < args.num_iterations:
            return
        result = StepState(
            advantages=self.trainer.advantages,
            loss=statistics.fmean(update["loss"] for update in self.updates),
            grad_norm=statistics.fmean(update["grad_norm"] for update in self.updates),
            first_moments=first_moments(self.trainer),
            adapter={name: value.detach().clone() for name, value in trained_parameters(self.trainer).items()},
        )
        self.updates = []
        if not self.handler(state.global_step // args.num_iterations, result):
            control.should_training_stop = True


def replay(run: TinaRun, model: str, arguments: dict[str, Any], handler: StepHandler) -> None:
    """Trains the run's initial adapter on the run's samples. TRL never gets any later adapter of Tina's."""
    iterations = arguments.get("num_iterations", 1)

    def recorded_rollouts(_prompts: list[str], trainer: GRPOTrainer) -> dict[str, Any]:
        samples = run.samples(trainer.state.global_step // iterations + 1)
        return {
            "prompt_ids": [sample.prompt_ids for sample in samples],
            "completion_ids": [sample.completion_ids for sample in samples],
            # TRL then computes the old log-probs itself.
            "logprobs": None,
            "recorded_rewards": [sample.rewards for sample in samples],
        }

    model = model.removeprefix("hf:")
    base = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    with tempfile.TemporaryDirectory() as output:
        trainer = ReplayTrainer(
            model=PeftModel.from_pretrained(base, run.initial_adapter, is_trainable=True),
            processing_class=tokenizer,
            reward_funcs=[recorded_reward(name) for name in REWARD_NAMES],
            args=GRPOConfig(output_dir=output, max_steps=STEPS * iterations, **(COMMON_ARGUMENTS | arguments)),
            # The dataset only paces the trainer, because the prompts come with the recorded rollouts.
            train_dataset=Dataset.from_dict({"prompt": ["unused"] * 2 * STEPS}),
            rollout_func=recorded_rollouts,
        )
        trainer.remove_callback(PrinterCallback)
        trainer.add_callback(StepReporter(trainer, handler))
        trainer.train()
