"""Checks that Tina's GRPO updates are TRL's: replay.py TINA_BINARY [--record]

Tina trains for 20 steps. TRL's `GRPOTrainer` starts from the same adapter and trains on the same completions and
rewards. After every step, their advantages, losses, gradients and adapters must agree within f32 rounding. Then TRL is
given a slightly wrong loss, which the comparison must notice.

With --record, the model is the tiny one of tests/stored, and TRL's values are written to recorded.json for
tests/trl_replay/mod.rs, which needs no Python.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from tina_run import StepState, Tensors, TinaRun
from trl_run import STEPS, replay

HERE = Path(__file__).resolve().parent
REAL_MODEL = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"
TINY_MODEL = str(HERE.parent / "stored/b4f79bc/model")
RECORDED_STEPS = 8
BETA1 = 0.9

# TRL's arguments for each config of this folder.
RECIPES: dict[str, dict[str, Any]] = {
    "grpo": {"loss_type": "grpo", "beta": 0.04},
    "after_sft": {"loss_type": "grpo", "beta": 0.04},
    "dr_grpo": {"loss_type": "dr_grpo", "scale_rewards": "none"},
    "dapo": {
        "loss_type": "dapo",
        "epsilon_high": 0.28,
        "num_iterations": 2,
        "lr_scheduler_type": "constant",
        "lr_scheduler_kwargs": {},
        "warmup_steps": 0,
    },
}

# Each of these is a mistake that a trainer could plausibly make.
WRONG_ARGUMENTS: dict[str, list[dict[str, Any]]] = {
    "grpo": [{"loss_type": "bnpo"}, {"beta": 0.05}, {"use_bias_correction_kl": True}, {"temperature": 1.0}],
    "after_sft": [{"beta": 0.0}],
    "dr_grpo": [{"scale_rewards": "group"}],
    "dapo": [{"epsilon_high": 0.2}],
}

# Advantages and losses are compared absolutely, and the others relative to their norm.
TOLERANCES = {"advantages": 1e-6, "loss": 1e-5, "gradient norm": 1e-3, "gradient": 1e-3, "adapter": 1e-3}


def flat(tensors: Tensors) -> torch.Tensor:
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)]).double()


def relative_error(ours: torch.Tensor, theirs: torch.Tensor, scale: torch.Tensor) -> float:
    distance = float((ours - theirs).norm())
    return distance / float(scale.norm()) if distance else 0.0


class Comparison:
    """Compares the two programs step by step, and keeps the largest error of each quantity."""

    def __init__(self, run: TinaRun, iterations: int) -> None:
        self.run = run
        self.decay = BETA1**iterations
        self.initial = flat(load_file(run.initial_adapter / "adapter_model.safetensors"))
        self.moments = (torch.zeros_like(self.initial), torch.zeros_like(self.initial))
        self.worst = dict.fromkeys(TOLERANCES, 0.0)
        self.failure: str | None = None
        self.trl_values: list[dict[str, Any]] = []

    def errors(self, tina: StepState, trl: StepState) -> dict[str, float]:
        assert tina.adapter.keys() == trl.adapter.keys()
        # AdamW's first moment is a moving average of the clipped gradients, so its change gives the step's gradient.
        moments = (flat(tina.first_moments), flat(trl.first_moments))
        ours, theirs = (new - self.decay * old for new, old in zip(moments, self.moments, strict=True))
        self.moments = moments
        # A step without a learning signal has no gradient to compare with. The moment gives it a scale.
        has_gradient = trl.grad_norm > 0
        update = flat(trl.adapter) - self.initial
        return {
            "advantages": max(abs(a - b) for a, b in zip(tina.advantages, trl.advantages, strict=True)),
            "loss": abs(tina.loss - trl.loss),
            "gradient norm": abs(tina.grad_norm - trl.grad_norm) / (trl.grad_norm if has_gradient else 1.0),
            "gradient": relative_error(ours, theirs, theirs if has_gradient else moments[1]),
            "adapter": relative_error(flat(tina.adapter) - self.initial, update, update),
        }

    def on_step(self, step: int, trl: StepState) -> bool:
        for name, error in self.errors(self.run.state(step), trl).items():
            self.worst[name] = max(self.worst[name], error)
            # The condition is written so that NaN fails.
            if not error <= TOLERANCES[name] and self.failure is None:
                self.failure = f"{name} differs by {error:.1e} at step {step}"
        b_norm = flat({name: value for name, value in trl.adapter.items() if "lora_B" in name}).norm()
        self.trl_values.append({"loss": trl.loss, "grad_norm": trl.grad_norm, "lora_b_norm": float(b_norm)})
        return self.failure is None


def compare(run: TinaRun, model: str, arguments: dict[str, Any]) -> Comparison:
    comparison = Comparison(run, arguments.get("num_iterations", 1))
    replay(run, model, arguments, comparison.on_step)
    assert comparison.failure or len(comparison.trl_values) == STEPS
    return comparison


def main() -> int:
    parser = argparse.ArgumentParser(description="Check that Tina's GRPO updates are TRL's.")
    parser.add_argument("tina", type=Path)
    parser.add_argument("--record", action="store_true")
    options = parser.parse_args()
    model = TINY_MODEL if options.record else REAL_MODEL
    head = " | ".join(name.capitalize() for name in TOLERANCES)
    table = [f"| Config in `tests/trl_replay` | {head} |", "|---|" + "--:|" * len(TOLERANCES)]
    problems = []
    recorded = {}
    for name, arguments in RECIPES.items():
        with tempfile.TemporaryDirectory() as work:
            run = TinaRun(options.tina.resolve(), HERE / f"{name}.toml", Path(work), model)
            comparison = compare(run, model, arguments)
            table.append(f"| `{name}` | " + " | ".join(f"{error:.0e}" for error in comparison.worst.values()) + " |")
            recorded[name] = comparison.trl_values[:RECORDED_STEPS]
            if comparison.failure:
                problems.append(f"{name}: {comparison.failure}")
            # The tiny model's ratios never reach the clip range, so it can't tell all wrong losses apart.
            for wrong in [] if options.record else WRONG_ARGUMENTS[name]:
                failure = compare(run, model, arguments | wrong).failure
                print(f"{name} with the wrong {wrong}: {failure}", file=sys.stderr)
                if failure is None:
                    problems.append(f"{name}: the wrong {wrong} wasn't noticed")
    print(*table, sep="\n")
    print(*problems, sep="\n", file=sys.stderr)
    if options.record and not problems:
        (HERE / "recorded.json").write_text(json.dumps(recorded, indent=1) + "\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
