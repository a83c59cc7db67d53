"""Measures speculative decoding on word problems."""

import json
from typing import Any

from experiments import Experiment, set_options
from tables import Cell, Table, count, figure

DATASET = "gsm8k_test.jsonl"
TEMPERATURE = 0.7
MAX_TOKENS = 160
# Maps each batch size to its number of prompts.
PROMPT_COUNTS = {1: 16, 2: 16, 4: 16, 8: 32, 16: 32, 64: 64}
CHAT_TEMPLATE = (
    "<|im_start|>system\nYou are a helpful AI assistant named SmolLM, trained by Hugging Face<|im_end|>\n"
    "<|im_start|>user\n{problem}\nSolve it step by step.<|im_end|>\n<|im_start|>assistant\n"
)


def read_prompts(experiment: Experiment, count: int) -> list[str]:
    lines = (experiment.data / DATASET).read_text("utf-8").splitlines()[:count]
    return [CHAT_TEMPLATE.format(problem=json.loads(line)["problem"]) for line in lines]


def decode_with_tina(experiment: Experiment, sequences: int) -> dict[str, Any]:
    prompts = experiment.folder / "prompts.json"
    prompts.write_text(json.dumps(read_prompts(experiment, PROMPT_COUNTS[sequences])))
    settings = {"sampling.temperature": TEMPERATURE, "sampling.max_tokens": MAX_TOKENS}
    options = ["--prompts", str(prompts), "--sequences", str(sequences), *set_options(settings)]
    result: dict[str, Any] = json.loads(experiment.bench("side", "text", *options))
    return result


def measure(experiment: Experiment) -> Table:
    rows: list[list[Cell]] = []
    for sequences in PROMPT_COUNTS:
        result = decode_with_tina(experiment, sequences)
        plain, drafting = result["without_drafts"], result["with_drafts"]
        drafted = result["draft_tokens"]
        accepted: Cell = "none drafted"
        if drafted:
            accepted = figure("{:.0f} % of {:,}", 100 * result["accepted_tokens"] / drafted, drafted)
        rows.append([str(sequences), count(plain), count(drafting), figure("{:.2f}", drafting / plain), accepted])
    head = ["Batch size", "Without drafts (tokens/s)", "With drafts (tokens/s)", "Speedup", "Draft tokens accepted"]
    return Table(head, rows)
