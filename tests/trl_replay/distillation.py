"""Checks that Tina's distillation over the whole vocabulary is TRL's: distillation.py TINA_BINARY [--record]

Tina trains the tiny model of tests/stored, and a wider one in `teacher/` is its teacher. TRL's `DistillationTrainer`
starts from the same adapter and gets the same completions. After every step, their losses, gradients and adapters must
agree within f32 rounding. Then TRL is given a slightly wrong loss, which the comparison must notice.

With --record, the teacher is written anew, and TRL's values are written to distillation.json for
tests/trl_replay/distillation.rs, which needs no Python.
"""

import argparse
import json
import shutil
import sys
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import PeftModel
from replay import HERE, TINY_MODEL, Comparison
from safetensors.torch import save_file
from tina_run import Sample, StepState, TinaRun
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, PrinterCallback, TrainerCallback
from trl import DistillationConfig, DistillationTrainer
from trl_run import first_moments, trained_parameters

TEACHER = HERE / "teacher"
STEPS = 4
BATCH_SIZE = 8

# These arguments mirror distillation.toml.
ARGUMENTS: dict[str, Any] = {
    "max_steps": STEPS,
    "per_device_train_batch_size": BATCH_SIZE,
    "max_completion_length": 48,
    "learning_rate": 5e-3,
    "lr_scheduler_type": "cosine_with_min_lr",
    "lr_scheduler_kwargs": {"min_lr_rate": 0.1},
    "bf16": False,
    "use_cpu": True,
    "gradient_checkpointing": False,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}


@dataclass
class Case:
    beta: float
    temperature: float


CASES = [
    Case(beta=0.0, temperature=1.0),
    Case(beta=0.5, temperature=1.0),
    Case(beta=1.0, temperature=1.0),
    # Only an asymmetric mixture shows whether beta weights the teacher or the student.
    Case(beta=0.2, temperature=0.7),
]


def write_teacher() -> None:
    """Writes a random model with the student's tokenizer. Its large weights make its distributions uneven."""
    TEACHER.mkdir(exist_ok=True)
    for name in ["tokenizer.json", "tokenizer_config.json"]:
        shutil.copyfile(Path(TINY_MODEL, name), TEACHER / name)
    config = json.loads(Path(TINY_MODEL, "config.json").read_text()) | {"hidden_size": 32, "num_key_value_heads": 1}
    (TEACHER / "config.json").write_text(json.dumps(config) + "\n")

    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(LlamaConfig.from_dict(config | {"initializer_range": 0.3}))
    save_file(model.state_dict(), TEACHER / "model.safetensors", metadata={"format": "pt"})


class ReplayTrainer(DistillationTrainer):
    """Only replaces the prompts and the sampling. Everything else is computed by TRL."""

    run: TinaRun

    def samples(self) -> list[Sample]:
        samples = self.run.samples(self.state.global_step + 1)
        assert len(samples) == BATCH_SIZE
        return samples

    def _tokenize_prompts(self, _prompts: list[str]) -> tuple[list[list[int]], None, dict[str, Any]]:
        return [sample.prompt_ids for sample in self.samples()], None, {}

    def _generate_single_turn(self, *_: Any) -> list[list[int]]:
        return [sample.completion_ids for sample in self.samples()]


class StepReporter(TrainerCallback):
    def __init__(self, trainer: ReplayTrainer, comparison: Comparison) -> None:
        self.trainer = trainer
        self.comparison = comparison

    def on_log(self, args: DistillationConfig, state: Any, control: Any, logs: dict[str, float], **_: Any) -> None:
        if "grad_norm" not in logs:
            return
        result = StepState(
            advantages=[0.0] * BATCH_SIZE,
            loss=logs["loss"],
            grad_norm=logs["grad_norm"],
            first_moments=first_moments(self.trainer),
            adapter={name: value.detach().clone() for name, value in trained_parameters(self.trainer).items()},
        )
        if not self.comparison.on_step(state.global_step, result):
            control.should_training_stop = True


def compare(run: TinaRun, case: Case) -> Comparison:
    """Trains the run's initial adapter on the run's samples. TRL never gets any later adapter of Tina's."""
    comparison = Comparison(run, iterations=1)
    base = AutoModelForCausalLM.from_pretrained(TINY_MODEL, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(TINY_MODEL)
    tokenizer.pad_token = tokenizer.eos_token

    with tempfile.TemporaryDirectory() as output:
        trainer = ReplayTrainer(
            model=PeftModel.from_pretrained(base, run.initial_adapter, is_trainable=True),
            teacher_model=AutoModelForCausalLM.from_pretrained(TEACHER, dtype=torch.float32),
            processing_class=tokenizer,
            args=DistillationConfig(output_dir=output, **ARGUMENTS, **asdict(case)),
            # The dataset only paces the trainer.
            train_dataset=Dataset.from_dict({"prompt": ["unused"] * BATCH_SIZE * STEPS}),
        )
        trainer.run = run
        trainer.remove_callback(PrinterCallback)
        trainer.add_callback(StepReporter(trainer, comparison))
        trainer.train()

    assert comparison.failure or len(comparison.trl_values) == STEPS
    return comparison


def check(run: TinaRun, case: Case) -> list[dict[str, Any]]:
    """Returns TRL's values at each step, or exits if Tina's differ."""
    comparison = compare(run, case)
    if comparison.failure:
        sys.exit(f"{case}: {comparison.failure}")
    errors = [f"{name} {error:.0e}" for name, error in comparison.worst.items() if name != "advantages"]
    print(f"{case}: {', '.join(errors)}")

    # With equal lengths, a mean over tokens couldn't be told from a mean over completions.
    lengths = [{len(sample.completion_ids) for sample in run.samples(step + 1)} for step in range(STEPS)]
    assert any(len(distinct) > 1 for distinct in lengths)

    wrong_beta = replace(case, beta=abs(case.beta - 0.05))
    wrong_temperature = replace(case, temperature=case.temperature + 0.05)
    for wrong in [wrong_beta, wrong_temperature]:
        if compare(run, wrong).failure is None:
            sys.exit(f"{case}: the wrong {wrong} wasn't noticed")
    return comparison.trl_values


def main() -> None:
    parser = argparse.ArgumentParser(description="Check that Tina's distillation updates are TRL's.")
    parser.add_argument("tina", type=Path)
    parser.add_argument("--record", action="store_true")
    options = parser.parse_args()
    if options.record:
        write_teacher()

    recorded = []
    for case in CASES:
        settings = [
            f"teacher.source={TEACHER}",
            f"teacher.beta={case.beta}",
            f"sampling.temperature={case.temperature}",
        ]
        with tempfile.TemporaryDirectory() as work:
            run = TinaRun(options.tina.resolve(), HERE / "distillation.toml", Path(work), TINY_MODEL, settings)
            recorded.append(asdict(case) | {"steps": check(run, case)})

    if options.record:
        (HERE / "distillation.json").write_text(json.dumps(recorded, indent=1) + "\n")


if __name__ == "__main__":
    main()
