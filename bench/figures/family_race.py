"""Races Tina against TRL and Unsloth's CPU backend, on random weights in the shapes of current model families."""

import json
import os
import random
import subprocess
from dataclasses import dataclass
from pathlib import Path

from experiments import ROOT, Experiment, set_options
from tables import Cell, Table, count, figure, joined

FAMILIES = {"qwen3": "Qwen3-0.6B", "qwen3.5": "Qwen3.5-0.8B", "lfm2": "LFM2-350M", "gemma4": "Gemma 4 E2B, 10 layers"}


@dataclass(frozen=True)
class Peer:
    name: str
    program: str
    is_compiled: bool = False


PEERS = (Peer("TRL", "trl"), Peer("Unsloth", "unsloth"))
COMPILED_UNSLOTH = Peer("Unsloth, compiled", "unsloth", is_compiled=True)


@dataclass(frozen=True)
class Step:
    """`micro` is the number of sequences in one of a peer's passes."""

    prompts: int
    group: int
    prompt: int
    completion: int
    micro: int


TRAINING = Step(prompts=2, group=1, prompt=64, completion=448, micro=2)
GRPO = Step(prompts=4, group=8, prompt=16, completion=16, micro=16)


@dataclass(frozen=True)
class Result:
    seconds: float
    peak_mib: float
    share_of_peak: float | None = None

    @classmethod
    def read(cls, output: str) -> "Result":
        last = json.loads(output.splitlines()[-1])
        return cls(last["seconds"], last["peak_mib"])


def model_of(experiment: Experiment, family: str) -> Path:
    folder = experiment.folder / family
    if not (folder / "tokenizer.json").exists():
        subprocess.run([experiment.python, ROOT / "bench/peers/make_families.py", family, folder], check=True)
    return folder


def time_peer(experiment: Experiment, peer: Peer, method: str, model: Path, step: Step) -> Result:
    command = [str(experiment.python), str(ROOT / "bench/peers/time_trainer.py"), peer.program, method]
    command += [f"--model={model}"]
    command += [f"--{name}={value}" for name, value in vars(step).items()]
    variables = os.environ | {"LD_PRELOAD": "libtcmalloc_minimal.so.4"}
    variables |= {"HF_HUB_OFFLINE": "1", "UNSLOTH_DISABLE_STATISTICS": "1"}
    variables |= {"UNSLOTH_CPU_COMPILE": str(int(peer.is_compiled))}
    done = subprocess.run(command, cwd=experiment.folder, env=variables, check=True, stdout=subprocess.PIPE, text=True)
    return Result.read(done.stdout)


def time_training(experiment: Experiment, model: Path, step: Step) -> Result:
    sizes = {"sequences": step.prompts, "warm-up": step.prompts, "group": step.group}
    sizes |= {"prompt": step.prompt, "completion": step.completion}
    options = [f"--{name}={value}" for name, value in sizes.items()]
    report = json.loads(experiment.bench("side", "train", *options, "--set", f"model.source={model}"))
    peaks = json.loads(experiment.bench("side", "peak"))
    shares = (report["seconds_multiply_adds"] / peak for name, peak in peaks.items() if name in report["numerics"])
    return Result(report["seconds"], report["peak_mib"], next(shares, None))


def time_grpo(experiment: Experiment, model: Path, step: Step) -> Result:
    prompts = experiment.folder / "prompts.jsonl"
    tokens = [random.Random(row).choices(range(10, 60_000), k=step.prompt) for row in range(2 * step.prompts)]
    prompts.write_text("".join(json.dumps({"input_ids": ids, "answer": "0"}) + "\n" for ids in tokens))
    settings: dict[str, object] = {
        "run.dir": experiment.folder / "runs",
        "run.steps": 2,
        "model.source": model,
        "data.source": prompts,
        "data.chat": "false",
        "lora.rank": 16,
        "lora.dropout": 0,
        "sampling.temperature": 1,
        "sampling.max_tokens": step.completion,
        "algorithm.prompts_per_step": step.prompts,
        "algorithm.completions_per_prompt": step.group,
        # Completions of a random model may repeat themselves, so drafts would flatter Tina.
        "rollout.draft_tokens": 0,
    }
    usage = experiment.timed("up", str(ROOT / "bench/gpu/paper.toml"), "--overwrite", *set_options(settings))
    _, second = experiment.report("paper")["steps"]
    return Result(second["seconds_total"], usage.megabytes * 1e6 / 2**20)


def race(experiment: Experiment, method: str, step: Step, peers: tuple[Peer, ...]) -> Table:
    time_tina = time_training if method == "sft" else time_grpo
    rows: list[list[Cell]] = []
    for family, name in FAMILIES.items():
        model = model_of(experiment, family)
        ours = time_tina(experiment, model, step)
        theirs = [time_peer(experiment, peer, method, model, step) for peer in peers]
        seconds = [figure("{:.1f}", result.seconds) for result in [ours, *theirs]]
        if ours.share_of_peak is not None:
            seconds[0] = figure("{:.1f} ({:.0f} %)", ours.seconds, 100 * ours.share_of_peak)
        speedup = figure("{:.1f}", min(result.seconds for result in theirs) / ours.seconds)
        memory = joined(figure("{:.1f}", result.peak_mib / 1024) for result in [ours, *theirs])
        rows.append([name, *seconds, speedup, memory])
    times = [f"{name} (s)" for name in ["Tina", *(peer.name for peer in peers)]]
    return Table(["Shape", *times, "Speedup over the fastest", "Peak GiB of each"], rows)


def measure_training(experiment: Experiment) -> Table:
    return race(experiment, "sft", TRAINING, (*PEERS, COMPILED_UNSLOTH))


def measure_grpo(experiment: Experiment) -> Table:
    return race(experiment, "grpo", GRPO, PEERS)


def measure_turns(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for family, name in FAMILIES.items():
        options = ["--conversations=2", "--prompt=96", "--new=8", f"--set=model.source={model_of(experiment, family)}"]
        result = json.loads(experiment.bench("side", "turns", *options))
        without, cached = (result[engines]["prompt_tokens"] for engines in ("new_engines", "one_engine"))
        rows.append([name, count(without), count(cached), figure("{:.0f}", 100 * cached / without)])
    return Table(["Shape", "Without prefix caching", "With it", "Share (%)"], rows)
