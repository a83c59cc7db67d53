#!/usr/bin/env python3
"""Writes what a release stores, for the tests of later ones: record.py TINA FOLDER

Run it with the release's own binary and an empty folder, once a release. It leaves a tiny model, problems and a
config; a run that ended, with an evaluation; one that was killed in the middle of a step; one that is in `run.store`
alone; one that `tina improve` has changed; a pipelined one that was killed with open steps; a fork; runs of SFT,
exploration and distillation that were stopped halfway; and a checkpoint of the Tinker API.

The files contain the folder's absolute path, so record in a neutral place such as /tmp/project, and move them.
"""

import json
import os
import random
import re
import shutil
import signal
import struct
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

WIDTH, INNER = 16, 16
VOCABULARY = ["<unk>", "<|im_start|>", "<|im_end|>", "\n", *map(chr, range(32, 127))]

CONFIG = """\
[run]
name = "ended"

[model]
source = "model"

[lora]
rank = 2
target_modules = ["q_proj", "v_proj"]

[data]
source = "problems.jsonl"
held_out = 4

[sampling]
max_tokens = 8

[algorithm]
prompts_per_step = 2
completions_per_prompt = 4

[[reward]]
kind = "regex"
pattern = "[a-d]"

[cluster]
listen = "127.0.0.1:0"
"""

REWARD = '[[reward]]\nkind = "regex"\npattern = "[a-d]"\n'

# The SFT run and the distilled one name no reward, so the release derives one.
METHODS = {
    "sft": "[sft]\nsteps = 4\n",
    "exploring": REWARD,
    "distilled": '[teacher]\nadapter = "runs/ended/adapters/000004"\n',
}
EXPLORATION = "[algorithm]\nself_imitation = 1.0\nentropy_bonus = 0.1\n"


def write_model(folder: Path) -> None:
    """A random model of one layer whose tokens are characters."""
    folder.mkdir()
    random.seed(7)
    layer = "model.layers.0"
    shapes: dict[str, tuple[int, ...]] = {
        "model.embed_tokens": (len(VOCABULARY), WIDTH),
        "lm_head": (len(VOCABULARY), WIDTH),
        "model.norm": (WIDTH,),
        f"{layer}.input_layernorm": (WIDTH,),
        f"{layer}.post_attention_layernorm": (WIDTH,),
        **{f"{layer}.self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkvo"},
        f"{layer}.mlp.gate_proj": (INNER, WIDTH),
        f"{layer}.mlp.up_proj": (INNER, WIDTH),
        f"{layer}.mlp.down_proj": (WIDTH, INNER),
    }
    header: dict[str, Any] = {}
    weights = b""
    for name, shape in shapes.items():
        if len(shape) == 2:
            values = [random.gauss(0, 0.2) for _ in range(shape[0] * shape[1])]
        else:
            values = [1.0] * shape[0]
        begin = len(weights)
        weights += struct.pack(f"<{len(values)}f", *values)
        offsets = [begin, len(weights)]
        header[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": offsets}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + weights)

    flags = dict.fromkeys(["single_word", "lstrip", "rstrip", "normalized"], False)
    special = [
        {"id": at, "content": VOCABULARY[at], "special": True, **flags} for at in range(3)
    ]
    template = (
        "{% for m in messages %}<|im_start|>{{ m['content'] }}<|im_end|>{% endfor %}<|im_start|>"
    )
    files: dict[str, Any] = {
        "config.json": {
            "model_type": "llama",
            "vocab_size": len(VOCABULARY),
            "hidden_size": WIDTH,
            "intermediate_size": INNER,
            "num_hidden_layers": 1,
            "num_attention_heads": 2,
            "num_key_value_heads": 2,
            "max_position_embeddings": 256,
            "rms_norm_eps": 1e-5,
            "rope_theta": 10000.0,
            "hidden_act": "silu",
            "tie_word_embeddings": False,
            "eos_token_id": 2,
            "torch_dtype": "float32",
        },
        "tokenizer.json": {
            "version": "1.0",
            "added_tokens": special,
            "pre_tokenizer": {
                "type": "Split",
                "pattern": {"Regex": "[\\s\\S]"},
                "behavior": "Isolated",
                "invert": False,
            },
            "decoder": {"type": "Fuse"},
            "model": {
                "type": "WordLevel",
                "vocab": {token: at for at, token in enumerate(VOCABULARY)},
                "unk_token": "<unk>",
            },
        },
        "tokenizer_config.json": {"chat_template": template, "eos_token": "<|im_end|>"},
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content) + "\n")


def kill_after(command: list[str], run: Path, step: int) -> None:
    """Starts a run and kills it when it has a checkpoint of this step."""
    command = [*command, "--set", "learner.checkpoint_every=1"]
    running = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    while not list(run.glob(f"checkpoints/{step:06}-*")):
        if running.poll() is not None:
            sys.exit(f"{' '.join(command)} ended before step {step}")
        time.sleep(0.002)
    running.kill()
    running.wait()
    # Its roles end when they miss it.
    time.sleep(2)


class TinkerServer:
    """`tina tinker`, asked as the API's SDK asks it."""

    def __init__(self, tina: str) -> None:
        command = [tina, "tinker", "model", "--name", "stand/in", "--listen", "127.0.0.1:0"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout
        found = (re.search(r"http://[\d.:]+", line) for line in self.process.stdout)
        self.url = next(url[0] for url in found if url)
        self.session = ""
        self.calls: list[str] = []

    def translate(self, value: Any) -> Any:
        """Recorded names of sessions (`sess0`) and calls (`f7`) as they are on this server."""
        if isinstance(value, str):
            call = re.fullmatch(r"f(\d+)", value)
            return self.calls[int(call[1])] if call else value.replace("sess0", self.session)
        if isinstance(value, list):
            return [self.translate(item) for item in value]
        if isinstance(value, dict):
            return {key: self.translate(item) for key, item in value.items()}
        return value

    def body(self, recorded: dict[str, Any]) -> bytes | None:
        if "proto" not in recorded:
            json_body = recorded.get("json")
            return json.dumps(self.translate(json_body)).encode() if json_body else None
        # The first field is the model's name.
        message = bytes.fromhex(recorded["proto"])
        end = 2 + message[1]
        name = self.translate(message[2:end].decode()).encode()
        return bytes([message[0], len(name)]) + name + message[end:]

    def replay(self, requests: Path) -> None:
        for line in requests.read_text().splitlines():
            recorded = json.loads(line)
            path = self.translate(recorded["path"])
            kind = "application/x-protobuf" if "proto" in recorded else "application/json"
            request = urllib.request.Request(
                self.url + path,
                data=self.body(recorded),
                method=recorded["method"],
                headers={"X-API-Key": "tml-local", "Content-Type": kind},
            )
            try:
                with urllib.request.urlopen(request, timeout=60) as reply:
                    content = reply.read()
            except urllib.error.HTTPError as error:
                print(f"{path}: {error}")
                continue
            answer = json.loads(content) if content.startswith(b"{") else {}
            if path.endswith("create_session"):
                self.session = answer["session_id"]
            elif answer.get("request_id") and answer.get("type") != "try_again":
                self.calls.append(answer["request_id"])


def improve(tina: str, run: Path) -> None:
    """Teaches the run to answer a new question with `a`."""
    correction = {"question": "say 99", "answer": "a"}
    (run / "corrections.jsonl").write_text(json.dumps(correction) + "\n")
    subprocess.run([tina, "improve", str(run), "--rounds", "50", "--tolerance", "4"], check=True)


def record_methods(tina: str, folder: Path) -> None:
    """Leaves a config for each of `METHODS`, and its run after two of four steps."""
    for name, section in METHODS.items():
        config = CONFIG.replace('name = "ended"', f'name = "{name}"\nsteps = 4').replace(REWARD, section)
        if name == "exploring":
            config = config.replace("[algorithm]\n", EXPLORATION)
        (folder / f"{name}.toml").write_text(config)
        subprocess.run([tina, "up", f"{name}.toml", "--stop-after", "2"], check=True)


def main() -> None:
    tina, folder = str(Path(sys.argv[1]).resolve()), Path(sys.argv[2]).resolve()
    requests = Path(__file__).resolve().parent.parent / "tinker/train_and_sample.jsonl"
    folder.mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    os.environ["RAYON_NUM_THREADS"] = "1"
    write_model(folder / "model")
    problems = [{"question": f"say {at}", "answer": str(at)} for at in range(12)]
    lines = [json.dumps(problem) + "\n" for problem in problems]
    (folder / "problems.jsonl").write_text("".join(lines))
    (folder / "run.toml").write_text(CONFIG)

    up = [tina, "up", "run.toml", "--set"]
    subprocess.run([*up, "run.steps=4"], check=True)
    held_out = ["--suite", "held-out", "--adapter", "base,latest", "--max-tokens", "8"]
    subprocess.run([tina, "eval", "run.toml", *held_out], check=True)
    kill_after([*up, "run.steps=12", "--set", "run.name=killed"], folder / "runs/killed", 6)
    pipelined = ["--set", "run.name=pipelined", "--set", "algorithm.max_staleness=3"]
    kill_after([*up, "run.steps=12", *pipelined], folder / "runs/pipelined", 6)
    fork = ["--from", "ended@2", "--set", "run.name=forked", "--set", "learner.lr=0.002"]
    subprocess.run([*up, "run.steps=4", *fork], check=True)
    (folder / "store").mkdir()
    store = ["--set", f"run.store={folder}/store", "--set", "run.name=stored"]
    subprocess.run([*up, "run.steps=4", *store], check=True)
    shutil.rmtree(folder / "runs/stored")
    # Two attention matrices are too few for this model to learn an answer.
    teachable = ["--set", "learner.lr=0.005", "--set", "lora.target_modules=['v_proj', 'up_proj', 'down_proj']"]
    subprocess.run([*up, "run.steps=4", "--set", "run.name=improved", *teachable], check=True)
    improve(tina, folder / "runs/improved")
    record_methods(tina, folder)

    server = TinkerServer(tina)
    server.replay(requests)
    server.process.send_signal(signal.SIGTERM)
    server.process.wait()
    # What tokenizers of the SDK and copies within a run are made of again.
    for left_over in ("stand", "runs/tinker/.snapshots"):
        shutil.rmtree(folder / left_over, ignore_errors=True)
    for path in folder.rglob("*"):
        # SQLite makes its index anew, and empty files and addresses say nothing.
        if path.is_file() and (path.name.endswith("-shm") or path.name == "coordinator.addr" or not path.stat().st_size):
            path.unlink()


if __name__ == "__main__":
    main()
