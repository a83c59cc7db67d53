"""Measures how much of an adapter's effect its merged exports keep: export_effect.py RUN EXPORTS.

The effect is the change in the log-probs of the likeliest next tokens, at random positions in the run's own completions.
"Kept" is the regression slope of an export's effect against that of the unmerged adapter in PEFT. transformers computes
in f32, so that only the weights are rounded. Both programs get token ids, so the chat template doesn't matter.
"""

import array
import contextlib
import json
import os
import random
import sqlite3
import sys
import urllib.request
from pathlib import Path
from typing import Any

import torch
from export_answers import TIMEOUT, server
from peft import PeftModel
from transformers import AutoModelForCausalLM

MIN_KEPT = 0.9
CONTEXTS = 48
MAX_COMPLETION_TOKENS = 32
NEXT_TOKENS = 20


def read_contexts(run: Path) -> list[list[int]]:
    """Returns prompts of the run, each followed by the start of a completion."""
    query = "SELECT p.tokens, c.tokens FROM prompts p JOIN completions c USING (group_id) ORDER BY 1, 2"
    with contextlib.closing(sqlite3.connect(f"{(run / 'run.db').as_uri()}?mode=ro", uri=True)) as journal:
        rows = journal.execute(query).fetchall()
    contexts: set[tuple[int, ...]] = set()
    for row in rows:
        prompt, completion = (array.array("I", blob) for blob in row)
        contexts.update((*prompt, *completion[:end]) for end in range(min(len(completion), MAX_COMPLETION_TOKENS)))
    if len(contexts) < CONTEXTS:
        sys.exit(f"{run} has sampled fewer than {CONTEXTS} tokens; train or evaluate more")
    return [list(context) for context in sorted(random.Random(1).sample(sorted(contexts), CONTEXTS))]


def load(folder: str) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


@torch.no_grad()
def transformers_logprobs(model: Any, contexts: list[list[int]]) -> Any:
    logits = [model(torch.tensor([context]), logits_to_keep=1).logits[0, -1] for context in contexts]
    return torch.stack(logits).double().log_softmax(-1)


def llama_logprobs(file: str, contexts: list[list[int]], next_tokens: Any) -> Any:
    # conda-forge's build multiplies large batches in f32. In small ones it rounds the activations to the weights' type,
    # which would hide a small effect. So all contexts form one batch, and the KV cache is in f32 too.
    size = CONTEXTS * (max(map(len, contexts)) + 2)
    command = (
        f"llama-server --model {file} --port PORT --threads 1 --parallel {CONTEXTS} --kv-unified --ctx-size {size} "
        f"--batch-size {size} --ubatch-size {size} --cache-type-k f32 --cache-type-v f32 --cache-ram 0 --no-warmup"
    )
    body = {"prompt": contexts, "n_predict": 1, "n_probs": 25 * NEXT_TOKENS, "temperature": 0}
    with server(command, "/health") as url:
        request = urllib.request.Request(f"{url}/completion", json.dumps(body).encode())
        request.add_header("Content-Type", "application/json")
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            replies = sorted(json.load(response), key=lambda reply: reply["index"])

    rows = []
    for reply, tokens in zip(replies, next_tokens.tolist(), strict=True):
        # The server lists no probabilities if it has sampled only a part of a character.
        positions = reply.get("completion_probabilities", [])
        found = {top["id"]: top["logprob"] for position in positions for top in position["top_logprobs"]}
        rows.append([found.get(token, torch.nan) for token in tokens])
    return torch.tensor(rows, dtype=torch.float64)


def root_mean_square(values: Any) -> float:
    return float(values.square().mean().sqrt())


def report(program: str, found: Any, effect: Any) -> bool:
    """Prints how much of `effect` is in `found`, and returns whether that is enough."""
    is_listed = ~found.isnan()
    assert is_listed.double().mean() > 0.5, f"{program} predicts other tokens than the adapter"
    found, effect = found[is_listed], effect[is_listed]
    kept = float(found @ effect / (effect @ effect))
    print(f"{program}: {kept:.1%} of the effect is kept, with an error of {root_mean_square(found - effect):.4f} nats")
    return kept >= MIN_KEPT


def main() -> None:
    run, exports = sys.argv[1:]
    contexts = read_contexts(Path(run).absolute())
    os.chdir(exports)

    base = transformers_logprobs(load("base"), contexts)
    trained = transformers_logprobs(PeftModel.from_pretrained(load("base"), "adapter"), contexts)
    tokens = (base + trained).topk(NEXT_TOKENS).indices
    effect = (trained - base).gather(1, tokens)
    if not effect.any():
        sys.exit(f"the best adapter of {run} has no effect; train more steps")
    print(f"the adapter changes log-probs by {root_mean_square(effect):.4f} nats (root mean square)")

    folder = (transformers_logprobs(load("merged"), contexts) - base).gather(1, tokens)
    gguf = llama_logprobs("merged.gguf", contexts, tokens) - llama_logprobs("base.gguf", contexts, tokens)
    passed = [report("transformers", folder, effect), report("llama.cpp", gguf, effect)]
    if not all(passed):
        sys.exit(f"an export must keep at least {MIN_KEPT:.0%} of the effect")


if __name__ == "__main__":
    main()
