import json

import pytest

from tina_rl import UnsupportedError

MESSAGES = [
    {"role": "user", "content": "a"},
    {"role": "assistant", "content": "bc"},
    {"role": "user", "content": "d"},
    {"role": "assistant", "content": "e"},
]


def logged(trainer, name):
    return [entry[name] for entry in trainer.state.log_history if name in entry]


def trained_text(trainer):
    """Shows the first row's labels: `_` is masked, and `<` and `>` are the special tokens."""
    row = json.loads((trainer.run_dir / "inputs/train.jsonl").read_text().splitlines()[0])
    return "".join({-100: "_", 1: "<", 2: ">"}.get(label) or chr(label + 28) for label in row["labels"])


@pytest.mark.parametrize(
    ("row", "arguments", "expected"),
    [
        ({"text": "abc"}, {}, "abc>"),
        ({"body": "abcdef"}, {"dataset_text_field": "body", "max_length": 4}, "abcd"),
        ({"prompt": "ab", "completion": "cd"}, {}, "__cd>"),
        ({"prompt": "ab", "completion": "cd"}, {"completion_only_loss": False}, "abcd>"),
        ({"prompt": MESSAGES[:1], "completion": MESSAGES[1:2]}, {}, "____bc><"),
        ({"messages": MESSAGES}, {}, "<a><bc><d><e><"),
        ({"messages": MESSAGES}, {"assistant_only_loss": True}, "____bc><___e><"),
        ({"input_ids": [69, 70, 71, 72], "labels": [-100, 70, -100, 72]}, {}, "_b_d"),
    ],
)
def test_each_format_is_trained_on_the_tokens_that_trl_trains_on(sft, row, arguments, expected):
    trainer = sft([row], {"eval_dataset": [row]}, eval_strategy="steps", eval_on_start=True, **arguments)
    trainer.train()
    assert trained_text(trainer) == expected
    # The learner's loss of a step and the evaluation before it come from separate code.
    assert logged(trainer, "loss") == pytest.approx(logged(trainer, "eval_loss")[:-1], rel=1e-3)
    assert logged(trainer, "eval_loss")[-1] < logged(trainer, "eval_loss")[0]


def test_epochs_packing_and_the_schedule(sft):
    rows = [{"text": f"row {number}"} for number in range(10)]
    plain = sft(rows, max_steps=-1, num_train_epochs=1, per_device_train_batch_size=3, warmup_steps=2)
    assert plain.train().global_step == 4
    assert logged(plain, "learning_rate") == pytest.approx([0, 0.005, 0.01, 0.005])
    # Each row has six tokens, so five packed rows hold two each.
    packed = sft(rows, max_steps=-1, num_train_epochs=1, per_device_train_batch_size=1, packing=True, max_length=13)
    assert packed.train().global_step == 5
    assert logged(packed, "num_tokens") == [12, 24, 36, 48, 60]


def test_a_second_train_continues_from_the_trained_adapter(sft):
    rows = [{"text": "some words"}]
    trainer = sft(rows, {"formatting_func": lambda row: row["text"].upper()})
    trainer.train()
    after_first = trainer.evaluate(rows)["eval_loss"]
    trainer.train()
    assert trained_text(trainer) == "SOME WORDS>"
    assert logged(trainer, "loss")[0] == pytest.approx(after_first, rel=1e-3)


def by_index(batch: dict[str, list[str]]) -> list[str]:
    return [f"{batch['q'][at]}={batch['a'][at]}" for at in range(len(batch["q"]))]


@pytest.mark.parametrize(
    "function",
    [
        lambda row: f"{row['q']}={row['a']}",
        lambda row: [f"{row['q']}={row['a']}"],
        # For a row, this gives one text too, because the answer has one character.
        lambda batch: [f"{q}={a}" for q, a in zip(batch["q"], batch["a"], strict=False)],
        by_index,
    ],
)
def test_a_formatting_function_gets_the_row_or_the_batch_that_it_was_written_for(sft, function) -> None:
    trainer = sft([{"q": "3+4", "a": "7"}], {"formatting_func": function}, max_steps=1)
    trainer.train()
    assert trained_text(trainer) == "3+4=7>"


@pytest.mark.parametrize(
    ("row", "options", "words"),
    [
        ({"q": "a"}, {"formatting_func": lambda row: {"text": row["q"]}}, "formatting_func must return"),
        ({"messages": [MESSAGES[0], {**MESSAGES[1], "weight": 0}]}, {}, "weight=0"),
        ({"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b", "loss": False}]}, {}, "loss"),
    ],
)
def test_what_would_be_trained_on_wrongly_is_refused(sft, row, options, words) -> None:
    with pytest.raises(UnsupportedError, match=words):
        sft([row], options).train()
