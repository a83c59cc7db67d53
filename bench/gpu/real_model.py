"""The stages that check Tina with SmolLM2. The emulator is too slow for that model, so it gets the tiny one."""

import hashlib
import json
import os
import signal
import statistics
import sys
from contextlib import suppress
from pathlib import Path

from experiments import ROOT
from stages import DEVICE, STEP_LINE, Stage, StageError
from tables import Cell, Table, count, figure, percent

HERE = Path(__file__).resolve().parent
QUICKSTART = ROOT / "deploy/quickstart.toml"
# On a CPU, each seed of docs/benchmarks.md gains more than 30 points.
MIN_GAIN = 0.2
# Any English text would do. The longest piece has about 2,000 tokens.
TEXT = ROOT / "CONTRIBUTING.md"
TEXT_LENGTHS = [300, 1500, 7000]


def model_of(stage: Stage) -> Path:
    return stage.setup.random_model if stage.setup.is_tiny else stage.setup.real_model


def quickstart_settings(stage: Stage) -> dict[str, object]:
    settings: dict[str, object] = {"model.source": model_of(stage)}
    if stage.setup.is_tiny:
        settings |= {"sampling.max_tokens": 2, "data.held_out": 2, "data.chat": "false"}
        settings |= {"algorithm.prompts_per_step": 1, "algorithm.completions_per_prompt": 2}
        # No answer of a random model is correct, so the quickstart's reward wouldn't change its adapter.
        settings["reward"] = f"[{{kind='python',path='{HERE / 'reward.py'}'}}]"
    return settings


def run_doctor(stage: Stage) -> None:
    options = [] if stage.setup.is_tiny else ["--full"]
    stage.output([stage.setup.binaries / "tina", "doctor", "--device", DEVICE, "--model", model_of(stage), *options])
    stage.save(Table(["Command", "Result"], [[f"`{' '.join(['tina doctor', *options])}`", "passes"]]))


def run_quickstart(stage: Stage) -> None:
    list(stage.lines(stage.start_training(QUICKSTART, "quickstart", quickstart_settings(stage))))
    evaluations = stage.report("quickstart")["evals"]
    before = evaluations[0]["accuracy"]
    after = evaluations[-1]["accuracy"]

    stage.save(Table(["Run", "Before (%)", "After (%)"], [["the quickstart", percent(before), percent(after)]]))
    if after < before + MIN_GAIN and not stage.setup.is_tiny:
        raise StageError(f"the accuracy went only from {before:.0%} to {after:.0%}")


def check_parity(stage: Stage) -> None:
    """Tina's log-probs must be as close to those of transformers in f32 as its own in bf16 are."""
    texts = [TEXT.read_text("utf-8")[:length] for length in ([300] if stage.setup.is_tiny else TEXT_LENGTHS)]
    output = stage.output([sys.executable, HERE / "transformers_logprobs.py", model_of(stage), *texts])
    reference = json.loads(output.splitlines()[-1])

    options = ["--device", DEVICE, "--dtype", "bf16"]
    tina = stage.start([stage.setup.binaries / "tina", "logprobs", "--model", model_of(stage), *options])
    assert tina.stdin
    with tina.stdin as requests:
        requests.writelines(json.dumps({"tokens": tokens}) + "\n" for tokens in reference["tokens"])
    logprobs = [value for line in stage.lines(tina) for value in json.loads(line)["logprobs"]]

    rows: list[list[Cell]] = []
    for name, found in [("Tina", logprobs), ("transformers", reference["bf16"])]:
        errors = [abs(value - exact) for value, exact in zip(found, reference["f32"], strict=True)]
        cells = [figure("{:.4f}", statistics.fmean(errors)), figure("{:.3f}", max(errors)), count(len(errors))]
        rows.append([f"{name} in bf16", *cells])
    table = Table(["Log-probs, less transformers' in f32", "Mean (nats)", "Largest (nats)", "Tokens"], rows)
    stage.save(table)
    if not table.value("Tina", "Mean (nats)") <= table.value("transformers", "Mean (nats)"):
        raise StageError("Tina's log-probs are further from those in f32 than transformers' in bf16 are")


def worker_of(coordinator: int) -> int:
    """Returns the process id of the rollout worker that this `tina up` has started."""
    for process in Path("/proc").glob("[0-9]*"):
        # A process may exit while it is being read.
        with suppress(OSError):
            is_child = f"\nPPid:\t{coordinator}\n" in (process / "status").read_text()
            if is_child and b"\0rollout-worker\0" in (process / "cmdline").read_bytes():
                return int(process.name)
    raise StageError("the run has no rollout worker")


def check_recovery(stage: Stage) -> None:
    """A run whose only worker is killed must end with the adapter of an undisturbed run."""
    # A GPU's steps are so quick that a short run could end before the kill.
    steps = 8 if stage.setup.is_tiny else 40
    settings = quickstart_settings(stage) | {"run.steps": steps, "eval.examples": 0, "rollout.share_model": "false"}
    list(stage.lines(stage.start_training(QUICKSTART, "undisturbed", settings)))

    run = stage.start_training(QUICKSTART, "killed", settings)
    events = ""
    has_recovered = False
    for line in stage.lines(run):
        if found := STEP_LINE.match(line):
            if int(found[1]) == 1:
                os.kill(worker_of(run.pid), signal.SIGKILL)
            has_recovered = " was lost: " in events
        events += line
    if not has_recovered:
        raise StageError("the run had ended before its worker was killed")

    adapters = [stage.folder / "runs" / name / "adapters/latest" for name in ("undisturbed", "killed")]
    digests = {hashlib.sha256((folder / "adapter_model.safetensors").read_bytes()).digest() for folder in adapters}
    row: list[Cell] = ["the worker is killed after step 1", count(steps), "yes" if len(digests) == 1 else "**no**"]
    stage.save(Table(["Fault", "Steps", "Same adapter"], [row]))
    if len(digests) != 1:
        raise StageError("the killed worker has changed the adapter")
