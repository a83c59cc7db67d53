"""Runs a config with the real `tina up`, one step at a time, and reads what each step did from the run's folder."""

import hashlib
import json
import os
import re
import sqlite3
import struct
import subprocess
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

Tensors = dict[str, torch.Tensor]


@dataclass
class Sample:
    prompt_ids: list[int]
    completion_ids: list[int]
    # The value of each reward function, before weighting.
    rewards: dict[str, float]


@dataclass
class StepState:
    """What either program computed in a step. With several updates, `loss` and `grad_norm` are their means."""

    advantages: list[float]
    loss: float
    grad_norm: float
    first_moments: Tensors
    adapter: Tensors


def token_ids(blob: bytes) -> list[int]:
    return list(struct.unpack(f"<{len(blob) // 4}I", blob))


class TinaRun:
    def __init__(self, tina: Path, config: Path, work: Path, model: str, settings: Sequence[str] = ()) -> None:
        self.tina = tina
        self.command = [str(tina), "up", str(config), "--json", "--set", f"run.dir={work}"]
        for setting in [f"model.source={model}", *settings]:
            self.command += ["--set", setting]
        self.folder = work / config.stem
        self.states: dict[int, StepState] = {}
        if config.stem == "after_sft":
            self.initial_adapter = self.train_initial_adapter(config.with_name("sft.toml"), work)
            self.command += ["--set", f"lora.init_from={self.initial_adapter}"]
        else:
            self.initial_adapter = self.write_initial_adapter(work)

    def up(self, *settings: str) -> None:
        options = [part for setting in settings for part in ("--set", setting)]
        environment = os.environ | {"TINA_LOG": "info,tina_learner::algorithm::step=debug"}
        subprocess.run(
            [*self.command, "--resume-or-start", *options], env=environment, check=True, stdout=subprocess.DEVNULL
        )

    def write_initial_adapter(self, work: Path) -> Path:
        """A run doesn't keep the adapter that it starts from, but a step at a learning rate of 0 leaves it unchanged."""
        name = f"{self.folder.name}-initial"
        self.up(f"run.name={name}", "run.steps=1", "learner.warmup_steps=2", "learner.warmup_from_zero=true")
        adapter = work / name / "adapters/000001"
        self.state(1)
        [(digest,)] = self.query("SELECT digest FROM steps WHERE step = 0")
        assert hashlib.sha256((adapter / "adapter_model.safetensors").read_bytes()).digest() == digest
        return adapter

    def train_initial_adapter(self, config: Path, work: Path) -> Path:
        tina, up, _, *options = self.command
        subprocess.run([tina, up, str(config), *options], check=True, stdout=subprocess.DEVNULL)
        return work / config.stem / "adapters/latest"

    def query(self, sql: str, *values: int) -> list[Any]:
        with closing(sqlite3.connect(self.folder / "run.db")) as journal:
            return journal.execute(sql, values).fetchall()

    def samples(self, step: int) -> list[Sample]:
        self.state(step)
        rows = self.query(
            "SELECT p.tokens, c.tokens, c.rewards FROM prompts p JOIN completions c USING (group_id) "
            "WHERE p.purpose = 'train' AND p.step = ? ORDER BY group_id, sample_index",
            step,
        )
        return [Sample(token_ids(prompt), token_ids(tokens), json.loads(rewards)) for prompt, tokens, rewards in rows]

    def state(self, step: int) -> StepState:
        """Trains up to `step` if needed. Steps must be asked for in order, because old checkpoints are deleted."""
        if step not in self.states:
            self.up(f"run.steps={step}")
            self.states[step] = self.read_state(step)
        return self.states[step]

    def read_state(self, step: int) -> StepState:
        report = subprocess.run([self.tina, "run", "report", self.folder, "--json"], check=True, capture_output=True)
        metrics = json.loads(report.stdout)["steps"][step - 1]["learner"]
        [checkpoint] = self.folder.glob(f"checkpoints/{step:06}-*")
        moments = load_file(checkpoint / "optimizer.safetensors")
        logged = re.findall(r"advantages=(\[.*\])", (self.folder / "logs/learner.log").read_text())
        return StepState(
            advantages=[advantage for group in json.loads(logged[-1]) for advantage in group],
            loss=metrics["loss"],
            grad_norm=metrics["grad_norm"],
            first_moments={name.removeprefix("first."): moments[name] for name in moments if name.startswith("first.")},
            adapter=load_file(checkpoint / "adapter.safetensors"),
        )
