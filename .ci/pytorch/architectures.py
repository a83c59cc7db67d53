"""Trains a tiny random model of each architecture of transformers on `torch:cpu`, and checks its adapter with PEFT.

    architectures.py            # all of them; fails unless the list in docs/architectures.md is the result
    architectures.py --write    # all of them; replaces that list
    architectures.py NAME...    # these values of `model_type`, which must all train

TINA names the program. Each architecture is checked in a fork of this process, which forks again for each of Tina's
runners, so that PyTorch is imported only once.
"""

import enum
import itertools
import json
import multiprocessing
import os
import random
import re
import subprocess
import sys
import tempfile
import textwrap
import warnings
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import peft
import preloaded_torch
import safetensors.torch
import tokenizers
import torch
import transformers

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "crates/engine/torch/tests"))

import tiny_models

TINA = os.path.abspath(os.environ.get("TINA", ROOT / "target/debug/tina"))
PAGE = ROOT / "docs/architectures.md"
LIST_START = "<!-- `.ci/pytorch/architectures.py --write` generates the rest of this page. -->\n"
MIN_TRAINING_SHARE = 0.85
# Two log-probs of the same token may differ by this many nats. Rounding in f32 explains about a tenth of it.
TOLERANCE = 1e-3
# They may also differ by at most this share of the adapter's effect, so that a missing part of it can't pass.
MAX_SHARE_OF_EFFECT = 0.01
# The adapter must change some log-prob by this many nats.
MIN_EFFECT = 0.005
TOKENS = random.Random(0).choices(range(4, 99), k=40)
# The second step samples with an adapter. The prompts differ in length, and wait for slots, so that sequences are
# padded and join a running batch. They are longer than the models' windows.
CONFIG = """
run = { name = "run", dir = ".", steps = 2 }
model.source = "model"
lora.rank = 4
data = { source = "prompts.jsonl", chat = false, held_out = 0 }
sampling.max_tokens = 8
algorithm = { prompts_per_step = 3, completions_per_prompt = 6 }
reward = [{ kind = "regex", pattern = "^[ -_]" }]
learner.lr = 0.003
rollout.slots = 8
cluster = { listen = "127.0.0.1:0", dashboard_port = 0 }
"""
PROMPTS = ["Add 2", "Name three colours", "Name the longest river of Asia"]


class Outcome(enum.Enum):
    TRAINS = "trains"
    # Tina ends before it trains, with a reason.
    REFUSED = "refused"
    # No tiny model could be built.
    UNTESTED = "untested"
    # Tina fails in another way, or its adapter is wrong.
    FAILED = "FAILED"


@dataclass
class Result:
    architecture: str
    outcome: Outcome
    detail: str


class Refused(Exception):
    """Has Tina's reason."""


def write_inputs(model: Any) -> None:
    model.save_pretrained("model")
    vocabulary = ["<pad>", "<start>", "<end>", "\n", *map(chr, range(32, 127))]
    vocabulary += [f"<{token}>" for token in range(len(vocabulary), tiny_models.VOCAB)]
    ids = {token: id for id, token in enumerate(vocabulary)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(ids, merges=[]))
    tokenizer.decoder = tokenizers.decoders.Fuse()
    tokenizer.add_special_tokens(vocabulary[:3])
    tokenizer.save("model/tokenizer.json")
    Path("model/tokenizer_config.json").write_text(json.dumps({"eos_token": "<end>"}))

    rows = [json.dumps({"question": prompt, "answer": "a"}) + "\n" for prompt in PROMPTS]
    Path("prompts.jsonl").write_text("".join(rows))
    Path("run.toml").write_text(CONFIG)
    Path("tokens.jsonl").write_text(json.dumps({"tokens": TOKENS}))


def tina(*arguments: str) -> list[Any]:
    """Runs a command on `torch:cpu`, and returns its lines of JSON."""
    with open("output", "w") as output, open("errors", "w") as errors:
        status = preloaded_torch.serve([TINA, *arguments, "--device", "torch:cpu"], output, errors)
    if status == 0:
        return [json.loads(line) for line in Path("output").read_text().splitlines()]

    message = " ".join(Path("errors").read_text().split())
    if refusal := re.search(r"`[\w.-]+` model can't be used, because (.*?)(\.? \(|\. |$)", message):
        raise Refused(refusal[1])
    raise subprocess.SubprocessError(message[-500:])


def log_probs(model: Any) -> torch.Tensor:
    tokens = torch.tensor([TOKENS])
    logits = model(input_ids=tokens[:, :-1], use_cache=False).logits[0]
    return logits.log_softmax(-1).gather(1, tokens[0, 1:, None])[:, 0]


def load_as_a_user_would(adapter: Path) -> Any:
    """Loads the base model with the class that the adapter names, which is also that of an export's README."""
    mapping = json.loads((adapter / "adapter_config.json").read_text()).get("auto_mapping", {})
    auto_class = getattr(transformers, mapping.get("base_model_class", "AutoModelForCausalLM"))
    return auto_class.from_pretrained("model", dtype=torch.float32)


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise AssertionError(problem)


def train_and_compare() -> str:
    """Returns the measured errors, or raises an exception that says what is wrong."""
    tina("up", "run.toml", "--json")
    status = json.loads(subprocess.check_output([TINA, "status", "run", "--json"]))
    steps = [step["learner"] for step in status["tail"]]
    require([step["tokens_trained"] > 0 for step in steps] == [True, True], "a step wasn't trained")
    mismatch = max(step["logprob_diff_max"] for step in steps)

    adapter = "run/adapters/latest"
    [own] = tina("logprobs", "--model", "model", "--adapter", adapter, "--dtype", "f32", "tokens.jsonl")
    base = load_as_a_user_would(Path(adapter))
    without_adapter = log_probs(base).detach()
    adapted = peft.PeftModel.from_pretrained(base, adapter, is_trainable=True).eval()
    expected = log_probs(adapted)
    effect = float((expected.detach() - without_adapter).abs().max())
    error = float((torch.tensor(own["logprobs"]) - expected.detach()).abs().max())

    require(effect >= MIN_EFFECT, f"in PEFT, the adapter changes the log-probs by only {effect:.1e}")
    tolerance = min(TOLERANCE, MAX_SHARE_OF_EFFECT * effect)
    require(mismatch <= tolerance, f"sampling and training differ by {mismatch:.1e}")
    require(error <= tolerance, f"Tina and PEFT differ by {error:.1e}")

    layers = check_layers(adapted, adapter, expected.sum(), status["warnings"])
    return f"sampling {mismatch:.0e}, PEFT {error:.0e}, effect {effect:.2f}, {layers}"


def check_layers(adapted: Any, adapter: str, loss: torch.Tensor, run_warnings: list[str]) -> str:
    """Tina and PEFT must adapt the same layers, and each one that has a gradient in PEFT must have been trained."""
    # PEFT ignores tensors that it has no layer for, and only warns of layers without tensors.
    saved = safetensors.torch.load_file(f"{adapter}/adapter_model.safetensors")
    different = sorted(set(saved) ^ set(peft.get_peft_model_state_dict(adapted, save_embedding_layers=False)))
    require(not different, f"Tina and PEFT adapt different layers, such as {different[:1]}")

    loss.backward()
    layers = {name.replace(".default", ""): b for name, b in adapted.named_parameters() if ".lora_B." in name}
    unchanged = [name for name in layers if not saved[name].any()]
    missed = [name for name in unchanged if (grad := layers[name].grad) is not None and grad.abs().max() > 1e-5]
    is_reported = any(f"PEFT wouldn't load {len(missed)} of" in warning for warning in run_warnings)
    require(not missed or is_reported, f"{len(missed)} layers weren't trained, such as {missed[:1]}")
    return f"{len(layers) - len(unchanged)} of {len(layers)} layers changed"


def first_sentence(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split()).partition('. ')[0]}"


def check(architecture: str) -> Result:
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["TINA_CACHE"] = folder
        try:
            write_inputs(tiny_models.tiny_model(architecture))
        except Exception as error:  # noqa: BLE001
            return Result(architecture, Outcome.UNTESTED, first_sentence(error))

        try:
            return Result(architecture, Outcome.TRAINS, train_and_compare())
        except Refused as refusal:
            return Result(architecture, Outcome.REFUSED, str(refusal))
        except Exception as error:  # noqa: BLE001
            return Result(architecture, Outcome.FAILED, f"{type(error).__name__}: {error}")


def check_each(architectures: list[str]) -> Iterator[Result]:
    preloaded_torch.preload()
    for architecture in architectures:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as fork:
            result = fork.submit(check, architecture).result()
        print(f"{architecture}: {result.outcome.value}: {result.detail}", flush=True)
        yield result


def names(results: list[Result]) -> str:
    return ", ".join(f"`{result.architecture}`" for result in results)


def manual_list(results: list[Result]) -> str:
    by_outcome = {outcome: [one for one in results if one.outcome is outcome] for outcome in Outcome}
    training = by_outcome[Outcome.TRAINS]
    versions = f"transformers {transformers.__version__} and PEFT {peft.__version__}"
    percent = 100 * len(training) / len(results)
    lines = [
        f"\nWith {versions}, **{len(training)} of {len(results)} architectures train** ({percent:.0f} %).",
        "\n## Architectures that train\n",
        textwrap.fill(names(training), width=160, break_on_hyphens=False),
        "\n## Refused architectures\n",
        "| Reason | `model_type` |\n|---|---|",
    ]
    refused = sorted(by_outcome[Outcome.REFUSED], key=lambda one: one.detail)
    for reason, group in itertools.groupby(refused, key=lambda one: one.detail):
        lines.append(f"| {reason} | {names(list(group))} |")

    lines += [
        "\n## Untested architectures\n",
        "No tiny model of these could be built, so they count as not training. A real one may work.\n",
        textwrap.fill(names(by_outcome[Outcome.UNTESTED]), width=160, break_on_hyphens=False),
    ]
    return "\n".join(lines) + "\n"


def check_all() -> str:
    """Returns the manual's page with the new list."""
    results = list(check_each(tiny_models.architectures()))
    if failed := [one for one in results if one.outcome is Outcome.FAILED]:
        sys.exit(f"these neither train correctly nor are refused: {names(failed)}")
    share = sum(one.outcome is Outcome.TRAINS for one in results) / len(results)
    if share < MIN_TRAINING_SHARE:
        sys.exit(f"only {share:.0%} of the architectures train")
    return PAGE.read_text().partition(LIST_START)[0] + LIST_START + manual_list(results)


def main() -> None:
    os.environ["RAYON_NUM_THREADS"] = "1"
    # The threads of a pool wouldn't exist in a fork.
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()

    match sys.argv[1:]:
        case []:
            if check_all() != PAGE.read_text():
                sys.exit(f"the result differs from {PAGE}: if that is intended, run this again with --write")
        case ["--write"]:
            PAGE.write_text(check_all())
        case chosen if set(chosen) <= set(tiny_models.architectures()):
            if others := [one for one in check_each(chosen) if one.outcome is not Outcome.TRAINS]:
                sys.exit(f"these don't train: {names(others)}")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
