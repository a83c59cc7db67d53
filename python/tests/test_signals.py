"""Runs a script as its own process, and interrupts or kills it."""

import fcntl
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os, signal, sys
from tina_rl import GRPOConfig, GRPOTrainer, LoraConfig

def reward(completion_ids, trainer_state, **kwargs):
    if trainer_state.global_step == 2:
        # This child keeps the pipes to the binary open, as a pool of processes would.
        if os.fork() == 0:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            sys.stdin.read()
            os._exit(0)
        print("waiting", flush=True)
        signal.pause()
    return [sum(ids) % 5 for ids in completion_ids]

args = GRPOConfig(sys.argv[2], max_steps=9, max_completion_length=4, use_cpu=True, tina={"cluster.dashboard_port": 0})
trainer = GRPOTrainer(sys.argv[1], reward, args, [{"prompt": "a"}], peft_config=LoraConfig())
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    trainer.train()
except KeyboardInterrupt:
    trainer.save_model()
    sys.exit(7)
"""

KILLED_SCRIPT = """
import sys
from tina_rl import GRPOConfig, GRPOTrainer, LoraConfig

def reward(completion_ids, trainer_state, **kwargs):
    if trainer_state.global_step == 3:
        print("waiting", flush=True)
        input()
    return [sum(ids) % 5 for ids in completion_ids]

tina = {"cluster.dashboard_port": 0, "run.keep_every": 1}
args = GRPOConfig(sys.argv[2], max_steps=9, max_completion_length=4, use_cpu=True, tina=tina)
GRPOTrainer(sys.argv[1], reward, args, [{"prompt": "a"}], peft_config=LoraConfig()).train()
"""


@pytest.fixture
def script(model, tmp_path):
    command = [sys.executable, "-c", SCRIPT, model, tmp_path]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True) as process:
        assert process.stdout.readline() == "waiting\n"
        yield process


def status_after_exit(run_dir):
    # The coordinator holds this lock until it has exited.
    with open(run_dir / "lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
    return json.loads(subprocess.check_output([os.environ["TINA_BINARY"], "status", run_dir, "--json"]))


def test_ctrl_c_saves_and_raises_keyboard_interrupt(script, tmp_path):
    os.killpg(script.pid, signal.SIGINT)
    assert script.wait() == 7
    assert json.loads((tmp_path / "checkpoint-2/trainer_state.json").read_text())["global_step"] == 2
    adapter = (tmp_path / "tina-runs/1/adapters/000002/adapter_model.safetensors").read_bytes()
    assert (tmp_path / "adapter_model.safetensors").read_bytes() == adapter


def test_the_run_ends_when_its_caller_is_killed(script, tmp_path):
    script.kill()
    script.wait()
    status = status_after_exit(tmp_path / "tina-runs/1")
    assert (status["step"], status["error"]) == (2, "")
    assert not (tmp_path / "tina-runs/1/coordinator.addr").exists()


def kill_descendants(parent: int) -> None:
    for file in Path(f"/proc/{parent}/task").glob("*/children"):
        for child in map(int, file.read_text().split()):
            os.kill(child, signal.SIGSTOP)
            kill_descendants(child)
            os.kill(child, signal.SIGKILL)


@pytest.mark.skipif(sys.platform != "linux", reason="the binary is found through /proc")
def test_a_killed_binary_leaves_no_checkpoint_with_an_older_adapter(model: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED_SCRIPT, model, str(tmp_path)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stdout
        assert "waiting\n" in process.stdout
        kill_descendants(process.pid)
        # A large adapter isn't written after every step.
        latest = tmp_path / "tina-runs/1/adapters/latest"
        latest.unlink()
        latest.symlink_to("000001")
        output = "".join(process.communicate("\n"))

    assert not list(tmp_path.glob("checkpoint-*"))
    assert "the adapter of step 3 is not on disk" in output
    assert "have the weights of step 1" in output
