#!/usr/bin/env python3
"""Tests Tina on a GPU, and races it against vLLM and TRL. bench/gpu/README.md describes the stages.

Each stage has five minutes, and stores its tables in OUT/results as it goes. A failure doesn't stop the other stages.
"""

import argparse
import ctypes
import fcntl
import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "figures"))

import race
import real_model
import rust_tests
import workbench
from builds import TEST_BINARIES
from experiments import PROFILE_BY_FOLDER, ROOT, current_commit
from model_files import download_real_model, write_random_model
from stages import LIMIT_SECONDS, Setup, Stage, StageError
from tables import EMULATOR, Provenance
from workloads import SHAPES

# A stage that returns a function has only started up. That function measures, when it has the GPU to itself.
Measure = Callable[[], None]
Work = Callable[[], Measure | None]

# These need an idle GPU. They run first, one after another.
ALONE: dict[str, Callable[[Stage], None]] = {
    "tina-paper": partial(race.time_tina_steps, batch_name="paper"),
    "tina-wide": partial(race.time_tina_steps, batch_name="wide"),
    "tina-sampling": race.time_tina_sampling,
    "profile-paper": partial(workbench.profile_step, batch_name="paper"),
    "profile-wide": partial(workbench.profile_step, batch_name="wide"),
    "workbench": workbench.run_workbench,
    "tests": partial(rust_tests.run_tests, names=[name for name in TEST_BINARIES if name != "main"]),
    "tests-end-to-end": partial(rust_tests.run_tests, names=["main"]),
}
# These then start together.
OVERLAPPED: dict[str, Callable[[Stage], Measure | None]] = {
    "doctor": real_model.run_doctor,
    "quickstart": real_model.run_quickstart,
    "parity": real_model.check_parity,
    "recovery": real_model.check_recovery,
    "vllm": partial(race.start_vllm, options=[]),
    "vllm-lora": partial(race.start_vllm, options=["--lora"]),
    "trl-paper": partial(race.start_trl, batch_name="paper"),
    "trl-wide": partial(race.start_trl, batch_name="wide"),
}
STAGES = ALONE | OVERLAPPED
# Longer tables are only stored.
MAX_PRINTED_ROWS = 4


def describe_gpu() -> str:
    """Names the card and its driver. It asks the library that Tina would load, so it recognises the emulator."""
    try:
        cuda = ctypes.CDLL("libcuda.so")
    except OSError:
        cuda = ctypes.CDLL("libcuda.so.1")
    name = ctypes.create_string_buffer(256)
    version = ctypes.c_int()
    cuda.cuDriverGetVersion(ctypes.byref(version))
    if status := cuda.cuInit(0) or cuda.cuDeviceGetName(name, len(name), 0):
        raise OSError(f"the driver returned the error {status}")

    card = name.value.decode()
    driver = "driver"
    if card != EMULATOR and shutil.which("nvidia-smi"):
        query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
        driver += " " + subprocess.check_output(query, text=True).split()[0]
    return f"{card} ({driver} for CUDA {version.value // 1000}.{version.value % 1000 // 10})"


def prepare_folders(stage: Stage) -> None:
    for folder in (stage.folder, stage.logs):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)


def report_failure(stage: Stage, error: StageError) -> None:
    cause = f"it was stopped at its limit of {LIMIT_SECONDS} s" if stage.is_expired else error
    log = stage.logs / "output.log"
    lines = log.read_text(errors="replace").splitlines()[-10:] if log.exists() else []
    tail = "".join(f"\n    {line[:200]}" for line in lines)
    print(f"== {stage.name}: FAILED after {stage.seconds:.0f} s: {cause}. {log} ends with:{tail}", flush=True)


def attempt(stage: Stage, work: Work, failed: list[str]) -> Measure | None:
    """Does a stage's work, and ends its programs unless they wait to be measured."""
    try:
        with stage.clock():
            if measure := work():
                return measure
        print(f"== {stage.name}: passed in {stage.seconds:.0f} s", flush=True)
    except StageError as error:
        failed.append(stage.name)
        report_failure(stage, error)
    except Exception:
        failed.append(stage.name)
        logging.getLogger(__name__).exception("== %s: FAILED", stage.name)

    stage.finish()
    for table in stage.results.values():
        if len(table.rows) <= MAX_PRINTED_ROWS:
            print(f"{table.markdown()}\n", flush=True)
    return None


def run_stages(stages: list[Stage]) -> list[str]:
    """Returns the names of the stages that failed."""
    failed: list[str] = []
    for stage in stages:
        prepare_folders(stage)
        if stage.name in ALONE:
            attempt(stage, partial(ALONE[stage.name], stage), failed)

    others = [stage for stage in stages if stage.name in OVERLAPPED]
    with ThreadPoolExecutor(len(OVERLAPPED)) as pool:
        jobs = [pool.submit(attempt, stage, partial(OVERLAPPED[stage.name], stage), failed) for stage in others]
    for stage, job in zip(others, jobs, strict=True):
        if measure := job.result():
            attempt(stage, measure, failed)
    return failed


def abort(stages: list[Stage], *_: object) -> None:
    """The programs have sessions of their own, so the terminal's signals don't reach them."""
    for stage in stages:
        stage.kill()
    os._exit(1)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", metavar="STAGE", help=f"{', '.join(STAGES)} (default: all)")
    parser.add_argument("--shape", choices=SHAPES, default="1.5B", help="the random model; tiny suits the emulator")
    parser.add_argument("--part", action="append", default=[], help="run only this part of the workbench")
    parser.add_argument("--out", type=Path, default=ROOT / "runs/gpu", help="folder for results, logs and models")
    parser.add_argument("--binaries", type=Path, default=ROOT / "target/release", help="folder of tina and tina-bench")
    parser.add_argument("--tests", type=Path, help="folder with the test binaries (default: that of --binaries)")
    parser.add_argument("--commit", help="the commit that the binaries were built from (default: the checkout's)")
    parser.add_argument("--profile", help="their Cargo profile (default: from the name of their folder)")
    parser.add_argument("--model", type=Path, help="a folder with SmolLM2-135M-Instruct (default: from the Hub)")
    options = parser.parse_args()
    if unknown := [name for name in options.stages if name not in STAGES]:
        parser.error(f"there is no stage {unknown[0]}; the stages are {', '.join(STAGES)}")
    return options


def main() -> None:
    options = parse_options()
    names = list(dict.fromkeys(options.stages or STAGES))
    try:
        gpu = describe_gpu()
    except OSError as error:
        sys.exit(f"no NVIDIA GPU is usable ({error}); `tina doctor` says what is missing")

    binaries = options.binaries.resolve()
    profile = options.profile or PROFILE_BY_FOLDER.get(binaries.name)
    setup = Setup(
        binaries=binaries,
        tests=(options.tests or binaries).resolve(),
        real_model=(options.model or download_real_model()).resolve(),
        shape=options.shape,
        parts=options.part,
        out=options.out.resolve(),
        provenance=replace(Provenance.on_this_machine(options.commit or current_commit(), profile), gpu=gpu),
        is_overlapped=len(OVERLAPPED.keys() & names) > 1,
    )
    stages = [Stage(name, setup) for name in names]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, partial(abort, stages))

    (setup.out / "results").mkdir(parents=True, exist_ok=True)
    with (setup.out / "lock").open("w") as lock:
        # A second call waits here, so that it can't disturb a measurement.
        fcntl.flock(lock, fcntl.LOCK_EX)
        print(setup.provenance, flush=True)
        write_random_model(SHAPES[setup.shape], setup.real_model, setup.random_model)
        failed = run_stages(stages)
    if failed:
        sys.exit(f"these stages failed: {', '.join(failed)}")
    print(f"All stages passed. Their tables are in {setup.out / 'results'}")


if __name__ == "__main__":
    main()
