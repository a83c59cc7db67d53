"""Fixtures for the package's tests, which train a random model of a few thousand weights with the real binary."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
os.environ.setdefault("TINA_BINARY", str(ROOT / "target/debug/tina"))
os.environ["PYTHONPATH"] = str(ROOT / "python")
sys.path.insert(0, str(ROOT / "python"))


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    """The model's folder. Its tokenizer has one token per character."""
    folder = tmp_path_factory.mktemp("tiny")
    subprocess.run([sys.executable, ROOT / ".ci/tiny", folder], check=True)
    return str(folder / "model")


@pytest.fixture
def grpo(model, tmp_path):
    """Builds a `GRPOTrainer` with two prompts and four completions each per step."""
    from tina_rl import GRPOConfig, GRPOTrainer, LoraConfig

    def count_vowels(completions, **kwargs):
        return [sum(map(str(completion).count, "aeiou")) for completion in completions]

    def build(rewards=count_vowels, rows=None, trainer=None, kind=GRPOTrainer, **arguments):
        defaults = {
            "output_dir": str(tmp_path / "out"),
            "max_steps": 3,
            "per_device_train_batch_size": 8,
            "num_generations": 4,
            "max_completion_length": 8,
            "learning_rate": 1e-2,
            "logging_steps": 1,
            "use_cpu": True,
            "tina": {"cluster.dashboard_port": 0},
        }
        options = {"model": model, "peft_config": LoraConfig(r=4, target_modules="all-linear"), **(trainer or {})}
        rows = rows or [{"prompt": f"say {number}"} for number in range(6)]
        return kind(reward_funcs=rewards, args=GRPOConfig(**{**defaults, **arguments}), train_dataset=rows, **options)

    return build


@pytest.fixture
def sft(model, tmp_path):
    from tina_rl import LoraConfig, SFTConfig, SFTTrainer

    def build(rows, trainer=None, **arguments):
        defaults = {
            "output_dir": str(tmp_path / "out"),
            "max_steps": 3,
            "per_device_train_batch_size": 2,
            "learning_rate": 1e-2,
            "logging_steps": 1,
            "use_cpu": True,
            "tina": {"cluster.dashboard_port": 0},
        }
        options = {"model": model, "peft_config": LoraConfig(r=4, target_modules="all-linear"), **(trainer or {})}
        return SFTTrainer(args=SFTConfig(**{**defaults, **arguments}), train_dataset=rows, **options)

    return build
