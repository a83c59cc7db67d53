#!/usr/bin/env python3
"""Measures a decoding step of the PyTorch backend's runner on one CPU thread, and prints milliseconds as JSON.

The model has the attention heads of a 1.5B Qwen2, but only two narrow layers, so the KV cache dominates.
"""

import argparse
import importlib
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import transformers

SEQUENCES = 32
WARM_UP_STEPS = 2
STEPS = 8
DISTRIBUTION = {"temperature": 0.7, "top_p": 1.0, "top_k": 0, "min_p": 0.0}


def load_runner() -> Any:
    config = transformers.Qwen2Config(
        vocab_size=256,
        hidden_size=96,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=12,
        num_key_value_heads=2,
        head_dim=128,
    )
    runner = importlib.import_module("runner.calls").Calls()
    with tempfile.TemporaryDirectory() as folder:
        transformers.Qwen2ForCausalLM(config).save_pretrained(folder)
        runner.load(folder, "cpu", "f32", threads=1)

    targets = importlib.import_module("runner.loading").adaptable_linears(runner.policy.model)
    count = sum(8 * (target["inner"] + target["outer"]) for target in targets)
    runner.objects[0] = runner.policy.adapters.add(targets, 8, 4.0, 0.01 * torch.randn(count))
    return runner


def milliseconds(runner: Any, length: int) -> float:
    """Returns the median CPU time of the steps up to `length` tokens. The two prompts differ, so there is padding."""
    prompt = [5] * (length - WARM_UP_STEPS - STEPS)
    runner.advance(9, 0, [[1, prompt], [2, prompt[1:]]], [], [])

    sequences = [[100 + row, 1 + row % 2, [5]] for row in range(SEQUENCES)]
    seconds = []
    for _ in range(WARM_UP_STEPS + STEPS):
        start = time.process_time()
        runner.advance(9, 0, [], sequences, [[DISTRIBUTION, 0.5]] * SEQUENCES)
        seconds.append(time.process_time() - start)

    runner.release([1, 2, *range(100, 100 + SEQUENCES)])
    return 1000 * sorted(seconds[WARM_UP_STEPS:])[STEPS // 2]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lengths", type=int, nargs="+", help="tokens in each sequence")
    parser.add_argument("--batching", nargs="+", default=["static", "merged"], help="values of `Batching`")
    parser.add_argument(
        "--source", type=Path, default=Path(__file__).parents[2] / "crates/torch/src", help="the folder with runner/"
    )
    options = parser.parse_args()
    sys.path.insert(0, str(options.source))

    runner = load_runner()
    sampling = importlib.import_module("runner.sampling")
    results: dict[str, list[float]] = {}
    for length in options.lengths:
        for name in options.batching:
            runner.sampler = sampling.Sampler(runner.policy, sampling.Batching(name))
            results.setdefault(name, []).append(milliseconds(runner, length))
    print(json.dumps(results))


if __name__ == "__main__":
    main()
