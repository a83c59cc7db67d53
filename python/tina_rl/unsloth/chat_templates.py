"""A stand-in for `unsloth.chat_templates`."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._sft_data import IGNORE_INDEX

_ROLES = {"human": "user", "input": "user", "gpt": "assistant", "output": "assistant"}
# This maps the names of Unsloth's templates, without their punctuation, to the markers of their families' turns.
_FAMILY_MARKERS = {
    r"chatml|qwen25|qwen3(instruct)?": ("<|im_start|>", "<|im_end|>"),
    r"qwen3thinking": ("<|im_start|>", "<think>"),
    r"llama3[123]?": ("<|start_header_id|>", "<|eot_id|>"),
    r"llama2?": ("[INST]", "<<SYS>>"),
    r"mistral": ("[INST]", "[/INST]"),
    r"gemma(2|3n?)?": ("<start_of_turn>",),
    r"gemma4(thinking)?": ("<|turn>",),
    r"phi35?": ("<|assistant|>", "<|end|>"),
    r"phi4": ("<|im_start|>", "<|im_sep|>"),
    r"gptoss": ("<|start|>", "<|channel|>"),
}


def get_chat_template(tokenizer: Any, chat_template: str | None = None) -> Any:
    """Installs a Jinja template. A name is accepted only if it is that of the model's own template."""
    if chat_template and "{" in chat_template:
        tokenizer.chat_template = chat_template
    elif not tokenizer.chat_template:
        raise ValueError("the tokenizer has no chat template, and Tina has none by name; pass the template's text")
    elif chat_template and not _is_of_family(str(tokenizer.chat_template), chat_template):
        raise UnsupportedError(
            f"the model's own chat template isn't {chat_template!r}, and Tina has no templates by name; pass the "
            "template's text, or no name to keep the model's own"
        )
    return tokenizer


def _is_of_family(template: str, name: str) -> bool:
    family = re.sub(r"[^a-z0-9]", "", name.lower())
    # Phi-4 has the markers of ChatML too, but ends a turn's header otherwise.
    if "<|im_sep|>" in template and family != "phi4":
        return False
    for names, markers in _FAMILY_MARKERS.items():
        if re.fullmatch(names, family):
            return all(marker in template for marker in markers)
    return False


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
