"""A stand-in for `unsloth.chat_templates`."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from tina_rl._output import notify
from tina_rl._sft_data import IGNORE_INDEX

_ROLES = {"human": "user", "input": "user", "gpt": "assistant", "output": "assistant"}


def get_chat_template(tokenizer: Any, chat_template: str | None = None) -> Any:
    """Installs a Jinja template. A name selects one of Unsloth's copies of the models' own templates."""
    if chat_template and "{" in chat_template:
        tokenizer.chat_template = chat_template
    elif not tokenizer.chat_template:
        raise ValueError("the tokenizer has no chat template, and Tina has none by name; pass the template's text")
    elif chat_template:
        notify(f"warning: the model's own chat template is used, because Tina has no template {chat_template!r}")
    return tokenizer


def standardize_sharegpt(dataset: Any, tokenizer: Any = None) -> Any:
    """Rewrites the column `conversations` with the keys `role` and `content`."""

    def standardize(row: dict[str, Any]) -> dict[str, Any]:
        messages = []
        for turn in row["conversations"]:
            role = turn.get("from") or turn["role"]
            messages.append({"role": _ROLES.get(role, role), "content": turn.get("value", turn.get("content"))})
        return {"conversations": messages}

    return dataset.map(standardize) if "conversations" in dataset.column_names else dataset


standardize_data_formats = standardize_sharegpt


def train_on_responses_only(trainer: Any, instruction_part: str, response_part: str) -> Any:
    """Trains only on the tokens between each `response_part` and the next `instruction_part`."""
    tokenizer, collator = trainer.processing_class, trainer.data_collator
    pattern = re.compile(f"{re.escape(response_part)}(.*?)(?={re.escape(instruction_part)}|\\Z)", re.DOTALL)

    def mask(row: dict[str, Any]) -> dict[str, Any]:
        ids = list(row["input_ids"])
        # The parts are found in the text, because their tokens can merge with those of a message.
        pieces = [tokenizer.decode([token], clean_up_tokenization_spaces=False) for token in ids]
        spans = [match.span(1) for match in pattern.finditer("".join(pieces))]
        labels, end = [], 0
        for label, piece in zip(row.get("labels", ids), pieces, strict=True):
            end += len(piece)
            labels.append(label if any(first < end <= last for first, last in spans) else IGNORE_INDEX)
        return {**row, "labels": labels}

    # The collator masks the rows of every evaluation. The dataset gets the labels too, because scripts print them.
    trainer.data_collator = _after(mask, collator)
    dataset = trainer.train_dataset
    if hasattr(dataset, "add_column") and "input_ids" in (dataset.column_names or []):
        trainer.train_dataset = dataset.map(mask)
    return trainer


def _after(change: Callable[[dict[str, Any]], dict[str, Any]], collator: Any) -> Any:
    return lambda rows: collator([change(row) for row in rows])
