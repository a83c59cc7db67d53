"""Draws combinations of arguments, and compares both libraries. TINA_TRL_SEEDS is the number of them for each test."""

import asyncio
import copy
import itertools
import json
import os
import random

import pytest
import transformers
import trl
from comparing import (
    Recording,
    adapter_of,
    assert_same_logs,
    assert_same_saved_files,
    build,
    dataset,
    draw_lora,
    draw_optimizer,
    stored_rows,
)

import tina_rl

SEEDS = range(int(os.environ.get("TINA_TRL_SEEDS", "4")))
ROLLOUT_METRICS = ["grad_norm", "learning_rate", "num_tokens", "reward", "reward_std"]
ROLLOUT_METRICS += [f"completions/{name}" for name in ("mean_length", "max_length", "clipped_ratio")]


def text(generator):
    return "".join(generator.choices("abcdef ", k=generator.randrange(3, 20)))


def turns(generator, count):
    return [{"role": ["user", "assistant"][at % 2], "content": text(generator)} for at in range(count)]


def draw_sft_rows(generator, kind, count):
    def row():
        ids = [generator.randrange(4, 90) for _ in range(generator.randrange(4, 20))]
        conversation = turns(generator, 4)
        return {
            "text": {"text": text(generator), "conversations": conversation},
            "messages": {"messages": conversation},
            "completion": {"prompt": text(generator), "completion": text(generator)},
            "chat completion": {"prompt": conversation[:3], "completion": conversation[3:]},
            "tokens": {"input_ids": ids, "completion_mask": [at > 1 for at in range(len(ids))]},
        }[kind]

    return dataset([row() for _ in range(count)])


def draw_sft(generator):
    kind = generator.choice(["text", "messages", "completion", "chat completion", "tokens"])
    arguments = {
        **draw_optimizer(generator),
        "per_device_train_batch_size": generator.choice([1, 2, 3]),
        "per_device_eval_batch_size": generator.choice([1, 2]),
        "gradient_accumulation_steps": generator.choice([1, 2]),
        "data_seed": generator.choice([None, 5]),
        "shuffle_dataset": generator.random() < 0.3,
        "dataloader_drop_last": generator.random() < 0.3,
        "train_sampling_strategy": generator.choice(["random", "random", "sequential"]),
        "max_length": generator.choice([100, 70] if kind in ("messages", "chat completion") else [100, 24]),
        "truncation_mode": generator.choice(["keep_start", "keep_end"]),
        "eval_strategy": "epoch",
        **generator.choice([{"max_steps": 5}, {"num_train_epochs": 1.5}]),
    }
    if kind in ("completion", "chat completion", "tokens"):
        arguments["completion_only_loss"] = generator.choice([None, True, False])
    if kind in ("messages", "chat completion"):
        arguments["assistant_only_loss"] = generator.random() < 0.5
    options = {"train_dataset": draw_sft_rows(generator, kind, 11), "eval_dataset": draw_sft_rows(generator, kind, 5)}
    if generator.random() < 0.3:
        # There may be fewer packed rows than a batch has, and TRL can't drop them all.
        arguments["dataloader_drop_last"] = False
        arguments.update(packing=True, packing_strategy=generator.choice(["bfd", "bfd_split", "wrapped"]))
    elif kind == "text" and generator.random() < 0.5:
        options["formatting_func"] = lambda row: row["text"].upper()
    return arguments, options


def sequences_of(batch):
    """Returns the tokens and targets of each sequence in one of TRL's batches, which is padded or packed."""
    sequences = []
    for at, (ids, labels) in enumerate(zip(batch["input_ids"].tolist(), batch["labels"].tolist(), strict=True)):
        if "attention_mask" in batch:
            bounds = [0, int(batch["attention_mask"][at].sum())]
        else:
            bounds = [*(batch["position_ids"][at] == 0).nonzero().flatten().tolist(), len(ids)]
        sequences += [(ids[start:end], labels[start + 1 : end]) for start, end in itertools.pairwise(bounds)]
    return [(ids, labels) for ids, labels in sequences if set(labels) - {-100}]


@pytest.mark.parametrize("seed", SEEDS)
def test_sft(chat_model, tmp_path, seed):
    generator = random.Random(seed)
    (arguments, options), lora = draw_sft(generator), draw_lora(generator)
    ours, theirs = (build(one, "SFT", chat_model, tmp_path, arguments, lora, **options) for one in (tina_rl, trl))
    initial, steps, training_step = adapter_of(theirs), {}, theirs.training_step

    def record(model, batch, *others, **named):
        steps.setdefault(theirs.state.global_step, []).extend(sequences_of(batch))
        return training_step(model, batch, *others, **named)

    theirs.training_step = record
    theirs.train()
    ours.train()
    rows = [(row["input_ids"], row["labels"][1:]) for row in stored_rows(ours, "train.jsonl")]
    batches = json.loads((ours.run_dir / "inputs/batches.json").read_text())
    assert [[rows[number] for number in batch] for batch in batches] == list(steps.values())
    assert_same_logs(ours, theirs, ["loss", "grad_norm", "learning_rate", "eval_loss", "epoch"])
    assert_same_saved_files(ours, theirs, initial)


def draw_rollout_arguments(generator, method):
    group_size = generator.choice([2, 4])
    arguments = {
        **draw_optimizer(generator),
        "max_steps": 4,
        "num_generations": group_size,
        "per_device_train_batch_size": group_size * generator.choice([1, 2]),
        "gradient_accumulation_steps": generator.choice([1, 2]),
        "shuffle_dataset": generator.random() < 0.7,
        "temperature": generator.choice([1.0, 1.2]),
        "beta": generator.choice([0.0, 0.1]),
        "reward_weights": generator.choice([None, [0.5, 2.0]]),
    }
    if method == "RLOO":
        arguments["normalize_advantages"] = generator.random() < 0.5
        arguments["reward_clip_range"] = generator.choice([None, (0.5, 3.0)])
        return arguments
    arguments["loss_type"] = generator.choice(["dapo", "grpo", "dr_grpo", "cispo"])
    arguments["scale_rewards"] = generator.choice(["group", "batch", "none"])
    arguments["use_bias_correction_kl"] = generator.random() < 0.5
    arguments["mask_truncated_completions"] = arguments["loss_type"] != "grpo" and generator.random() < 0.3
    if generator.random() < 0.25:
        # With equal weights, normalized rewards can cancel out. TRL then trains on their rounding errors.
        arguments.update(multi_objective_aggregation="normalize_then_sum", reward_weights=[0.5, 2.0])
    return arguments


def recording_rewards(calls):
    def checksum(completion_ids, trainer_state, log_extra, log_metric, environments=None, **others):
        calls.append(copy.deepcopy((completion_ids, others, environments and [vars(one) for one in environments])))
        return [sum(ids) % 5 for ids in completion_ids]

    def shortness(completion_ids, **others):
        return [len(ids) ** -0.5 for ids in completion_ids]

    return [checksum, shortness]


def rewards_with_gaps(calls):
    """Both rewards return None for some completions, and one of them for some more.

    They are integers, because TRL's mean of three equal fractions has a rounding error, and it trains on that.
    """
    full_checksum, _ = recording_rewards(calls)

    def checksum(**arguments):
        return [None if at % 3 == 2 else value for at, value in enumerate(full_checksum(**arguments))]

    def length(completion_ids, **others):
        return [None if at % 3 == 2 or at == 1 else len(ids) for at, ids in enumerate(completion_ids)]

    return [checksum, length]


def compare_rollouts(
    method, folder, tmp_path, monkeypatch, arguments, lora, options, callback=None, rewards=recording_rewards
):
    trainers, calls = [], ([], [])
    for library, own_calls in zip((tina_rl, trl), calls, strict=True):
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        if library is trl and ("tools" in options or "environment_factory" in options):
            # TRL knows this format only for the templates that it ships. Tina has to recognize it.
            tokenizer.response_template = trl.chat_template_utils.qwen3_template
        own = {"reward_funcs": rewards(own_calls), "processing_class": tokenizer}
        trainers.append(build(library, method, folder, tmp_path, arguments, lora, **own, **options))
        if callback:
            trainers[-1].add_callback(callback(trainers[-1]))
    ours, theirs = trainers
    initial, recording = adapter_of(theirs), Recording(ours, monkeypatch)
    ours.train()
    recording.replay_in(theirs)
    theirs.train()
    assert recording.episodes == recording.trl_episodes
    assert calls[0] == calls[1]
    assert_same_logs(ours, theirs, [*ROLLOUT_METRICS, "rewards/checksum/mean"])
    # RLOO's loss, and the KL penalty with bias correction, have TRL's gradient but another value.
    if method == "GRPO" and not (arguments["beta"] and arguments["use_bias_correction_kl"]):
        assert_same_logs(ours, theirs, ["loss", "kl"] if arguments["gradient_accumulation_steps"] == 1 else ["loss"])
    assert_same_saved_files(ours, theirs, initial)
    return ours, theirs


class HalveFirstWeight(transformers.TrainerCallback):
    def __init__(self, trainer):
        self.trainer = trainer

    def on_step_end(self, args, state, control, **kwargs):
        self.trainer.reward_weights[0] *= 0.5


@pytest.mark.parametrize("method", ["GRPO", "RLOO"])
@pytest.mark.parametrize("seed", SEEDS)
def test_rollouts(chat_model, tmp_path, monkeypatch, method, seed):
    generator = random.Random(seed)
    arguments = {**draw_rollout_arguments(generator, method), "max_completion_length": 12}
    is_chat = generator.random() < 0.5
    rows = dataset([{"prompt": turns(generator, 1) if is_chat else text(generator), "n": n} for n in range(9)])
    if generator.random() < 0.3:
        rows = rows.to_iterable_dataset()
    is_gdpo = "multi_objective_aggregation" in arguments
    callback = HalveFirstWeight if generator.random() < 0.4 and not is_gdpo else None
    options = {"train_dataset": rows}
    ours, theirs = compare_rollouts(
        method, chat_model, tmp_path, monkeypatch, arguments, draw_lora(generator), options, callback
    )
    # TRL starts an epoch when a stream ends.
    if hasattr(rows, "__len__"):
        assert_same_logs(ours, theirs, ["epoch"])
    # TRL averages the entropy for each micro-batch separately.
    if arguments["gradient_accumulation_steps"] == 1:
        assert_same_logs(ours, theirs, ["entropy"])


@pytest.mark.parametrize("seed", SEEDS)
def test_rewards_that_return_none(chat_model, tmp_path, monkeypatch, seed):
    generator = random.Random(seed)
    arguments = {**draw_rollout_arguments(generator, "GRPO"), "max_completion_length": 12}
    # TRL counts unscored completions in the denominators of the other losses and in the KL penalty, and Tina doesn't.
    arguments.update(loss_type="dr_grpo", beta=0.0, num_generations=4, per_device_train_batch_size=8)
    options = {"train_dataset": dataset([{"prompt": turns(generator, 1)} for _ in range(9)])}
    lora = draw_lora(generator)
    compare_rollouts("GRPO", chat_model, tmp_path, monkeypatch, arguments, lora, options, rewards=rewards_with_gaps)


def halve(n: int) -> float:
    """Halves an even number.

    Args:
        n: The number.
    """
    if n % 2:
        raise ValueError("odd")
    return n / 2


async def slow(n: int) -> int:
    """Returns the number.

    Args:
        n: The number.
    """
    await asyncio.sleep(0)
    return n


class Counter:
    def reset(self, n=0, **row):
        self.total = n
        return f" {n}" if n % 2 else None

    def add(self, n: int) -> int:
        """Adds to the total.

        Args:
            n: The number.
        """
        self.total += n
        return self.total

    def get_reward(self):
        return self.total % 3


class QuietCounter(Counter):
    async def get_reward(self):
        return -self.total


@pytest.mark.parametrize("seed", SEEDS)
def test_episodes_with_tools(chat_model, tmp_path, monkeypatch, seed):
    generator = random.Random(seed)
    arguments = {
        **draw_rollout_arguments(generator, "GRPO"),
        "max_completion_length": generator.choice([20, 40, 90]),
        "max_tool_calling_iterations": generator.choice([None, 1, 2]),
    }
    names = ["loud", "quiet"]
    rows = [{"prompt": [{"role": "user", "content": "go"}], "n": n, "environment": names[n % 2]} for n in range(9)]
    options = [
        {"train_dataset": dataset(rows), "tools": [slow, halve], "environment_factory": Counter},
        {"train_dataset": dataset(rows), "tools": [halve, slow]},
        {"train_dataset": dataset(rows), "environment_factory": {"loud": Counter, "quiet": QuietCounter}},
        {"environment_factory": Counter},
    ][seed % 4]
    ours, theirs = compare_rollouts("GRPO", chat_model, tmp_path, monkeypatch, arguments, draw_lora(generator), options)
    assert_same_logs(ours, theirs, ["epoch", "tools/call_frequency", "tools/failure_frequency"])
    assert any(entry.get("tools/call_frequency") for entry in ours.state.log_history)
