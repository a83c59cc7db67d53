#!/usr/bin/env python3
"""Sampling by transformers' generate: random prompts, all different, temperature 1, no early end.

Prints one JSON object: tokens of prompts a second up to the first sampled token ("prefill"), and
further tokens a second ("decode"). `tina-bench cpu` runs it.
"""

import json
import time

import common
import torch
from transformers import StoppingCriteria, StoppingCriteriaList

parser = common.arguments(__doc__)
parser.add_argument("--new", type=int, default=64, help="tokens sampled after each prompt")
args = parser.parse_args()


class Clock(StoppingCriteria):
    """Asked after every token whether to stop: it never does, and notes the time."""

    def __init__(self):
        self.ticks = []

    def __call__(self, ids, scores, **_):
        self.ticks.append(time.perf_counter())
        return torch.zeros(ids.shape[0], dtype=torch.bool)


@torch.no_grad()
def sample(model, prompt, new):
    """When it began, and when each token was there."""
    ids = torch.randint(10, model.config.vocab_size, (args.sequences, prompt))
    clock = Clock()
    began = time.perf_counter()
    out = model.generate(
        input_ids=ids,
        attention_mask=torch.ones_like(ids),
        max_new_tokens=new,
        do_sample=True,
        temperature=1.0,
        top_k=0,
        top_p=1.0,
        stopping_criteria=StoppingCriteriaList([clock]),
    )
    assert out.shape == (args.sequences, prompt + new), out.shape
    return began, clock.ticks


def measure(dtype: str) -> dict[str, float]:
    """Returns the throughput of prefill and of decoding in this type."""
    model = common.load(args.model, dtype)
    sample(model, min(args.prompt, 8), min(args.new, 4))
    began, ticks = sample(model, args.prompt, args.new)
    prefill = args.sequences * args.prompt / (ticks[0] - began)
    decode = args.sequences * (args.new - 1) / (ticks[-1] - ticks[0])
    return {"prefill": prefill, "decode": decode}


# Decoding is bound by memory, so it may be faster in bf16 where prefill isn't.
candidates = {common.fastest_dtype(args.sequences * args.prompt), common.fastest_dtype(args.sequences)}
rates = {dtype: measure(dtype) for dtype in sorted(candidates)}
report: dict[str, object] = {}
for figure in ("prefill", "decode"):
    report[figure], report[f"{figure}_dtype"] = max((rate[figure], dtype) for dtype, rate in rates.items())
print(json.dumps(report))
