"""Measures speculative decoding on word problems, against llama.cpp, and in a replay of a training run."""

import contextlib
import json
import os
import socket
import statistics
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import long_sums
from experiments import Experiment, set_options, table
from throughput import export_q8_0

DATASET = "gsm8k_test.jsonl"
TEMPERATURE = 0.7
MAX_TOKENS = 160
# Maps each batch size to its number of prompts.
PROMPT_COUNTS = {1: 16, 2: 16, 4: 16, 8: 32, 16: 32, 64: 64}
CHAT_TEMPLATE = (
    "<|im_start|>system\nYou are a helpful AI assistant named SmolLM, trained by Hugging Face<|im_end|>\n"
    "<|im_start|>user\n{problem}\nSolve it step by step.<|im_end|>\n<|im_start|>assistant\n"
)
# The defaults of llama.cpp draft up to 64 tokens after long matches, so short drafts are tried, too.
LLAMA_DRAFTS = [
    "--spec-type none",
    "--spec-type ngram-cache",
    "--spec-type ngram-mod",
    "--spec-type ngram-mod --spec-ngram-mod-n-match 4 --spec-ngram-mod-n-min 1 --spec-ngram-mod-n-max 3",
    "--spec-type ngram-simple --spec-ngram-simple-size-n 3 --spec-ngram-simple-size-m 3",
]
ROUNDS = 3
DEADLINE_SECONDS = 120


def read_prompts(experiment: Experiment, count: int) -> list[str]:
    lines = (experiment.data / DATASET).read_text("utf-8").splitlines()[:count]
    return [CHAT_TEMPLATE.format(problem=json.loads(line)["problem"]) for line in lines]


def decode_with_tina(experiment: Experiment, sequences: int, dtype: str) -> dict[str, Any]:
    prompts = experiment.folder / "prompts.json"
    prompts.write_text(json.dumps(read_prompts(experiment, PROMPT_COUNTS[sequences])))
    settings = {"model.dtype": dtype, "sampling.temperature": TEMPERATURE, "sampling.max_tokens": MAX_TOKENS}
    options = ["--prompts", str(prompts), "--sequences", str(sequences), *set_options(settings)]
    result: dict[str, Any] = json.loads(experiment.bench("side", "text", *options))
    return result


def measure(experiment: Experiment) -> str:
    rows = []
    for sequences in PROMPT_COUNTS:
        result = decode_with_tina(experiment, sequences, "auto")
        plain, drafting = result["without_drafts"], result["with_drafts"]
        drafted = result["draft_tokens"]
        accepted = f"{100 * result['accepted_tokens'] / drafted:.0f} % of {drafted:,}" if drafted else "none drafted"
        rows.append([str(sequences), f"{plain:.0f}", f"{drafting:.0f}", f"**{drafting / plain:.2f}**", accepted])
    head = ["Batch size", "Without drafts (tokens/s)", "With drafts (tokens/s)", "Speedup", "Draft tokens accepted"]
    return table(head, rows)


def is_ready(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/health", timeout=DEADLINE_SECONDS):
            return True
    except urllib.error.URLError:
        return False


@contextlib.contextmanager
def llama_server(experiment: Experiment, gguf: Path, options: str) -> Iterator[str]:
    """Starts llama-server, which is built next to llama-batched-bench, and yields its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    threads = str(len(os.sched_getaffinity(0)))
    command = [str(experiment.llama.with_name("llama-server")), "-m", str(gguf), "-t", threads, "-np", "1"]
    command += ["-c", "1024", "--host", "127.0.0.1", "--port", str(port), *options.split()]
    url, log = f"http://127.0.0.1:{port}", experiment.folder / "llama-server.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as server:
        try:
            deadline = time.monotonic() + DEADLINE_SECONDS
            while not is_ready(url):
                if server.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"llama-server didn't start; see {log}")
                time.sleep(0.1)
            yield url
        finally:
            server.terminate()


def decode_with_llama(experiment: Experiment, gguf: Path, options: str) -> float:
    """Returns the tokens per second that llama-server reports for decoding, so neither prefill nor HTTP counts."""
    tokens, seconds = 0, 0.0
    sampling = {"temperature": TEMPERATURE, "samplers": ["temperature"], "seed": 1, "n_predict": MAX_TOKENS}
    with llama_server(experiment, gguf, options) as url:
        for prompt in read_prompts(experiment, PROMPT_COUNTS[1]):
            body = json.dumps({"prompt": prompt, **sampling}).encode()
            request = urllib.request.Request(f"{url}/completion", body, {"Content-Type": "application/json"})
            with urllib.request.urlopen(request, timeout=DEADLINE_SECONDS) as response:
                timings = json.load(response)["timings"]
            # The first token comes from prefill.
            tokens += timings["predicted_n"] - 1
            seconds += timings["predicted_ms"] / 1000
    return tokens / seconds


def best_llama_options(experiment: Experiment, gguf: Path) -> str:
    def fastest(candidates: list[str]) -> str:
        return max(candidates, key=lambda options: decode_with_llama(experiment, gguf, options))

    attention = fastest(["-fa on", "-fa off"])
    return fastest([f"{attention} {drafts}" for drafts in LLAMA_DRAFTS])


def measure_against_llama(experiment: Experiment) -> str:
    gguf = export_q8_0(experiment)
    options = best_llama_options(experiment, gguf)
    # The programs take turns, because the speed of a shared machine drifts.
    llama, plain, drafting = [], [], []
    for _ in range(ROUNDS):
        llama.append(decode_with_llama(experiment, gguf, options))
        result = decode_with_tina(experiment, 1, "q8_0")
        plain.append(result["without_drafts"])
        drafting.append(result["with_drafts"])
    rows = []
    for name, rates in ((f"llama.cpp `{options}`", llama), ("Tina without drafts", plain), ("Tina", drafting)):
        ratio = statistics.median(rate / peer for rate, peer in zip(rates, llama, strict=True))
        rows.append([name, ", ".join(f"{rate:.0f}" for rate in rates), f"{ratio:.2f}"])
    return table(["Program", "Tokens/s by round", "Median ratio to llama.cpp"], rows)


def measure_passes(experiment: Experiment) -> str:
    long_sums.write_data(experiment)
    seed = long_sums.SEEDS[0]
    long_sums.train(experiment, seed)
    counts = json.loads(experiment.bench("side", "replay", str(experiment.folder / f"runs/seed-{seed}")))
    rows = [
        [name, f"{counts[f'{key}_without_drafts']:,}", f"{counts[key]:,}"]
        for name, key in (("forward passes", "passes"), ("rows in these passes", "rows"))
    ]
    return table(["Decoding in the GRPO steps", "Without drafts", "With drafts"], rows)
