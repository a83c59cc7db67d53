"""Turns the dataset formats of TRL's `SFTTrainer` into token ids and labels."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._chat import common_prefix_length, encode_with_assistant_mask
from tina_rl._padding import without_padding
from tina_rl._rows import Row
from tina_rl._tokenizer import Messages, Tokenizer
from tina_rl.config import SFTConfig

IGNORE_INDEX = -100
_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}
# With these, other trainers mask or weight a message. TRL would train on it like on any other.
_MARKS = (
    "weight",
    "loss",
    "loss_scale",
    "loss_mask",
    "loss_weight",
    "train",
    "training",
    "train_detail",
    "training_detail",
)


@dataclass(frozen=True)
class Example:
    input_ids: list[int]
    # A label is the token itself, or IGNORE_INDEX if the token isn't trained on.
    labels: list[int]

    @classmethod
    def masked(cls, input_ids: Sequence[int], *masks: Sequence[int] | None) -> Example:
        """Creates an example that is trained on the tokens that all masks keep."""
        labels = [int(token) for token in input_ids]
        for mask in masks:
            if mask is not None:
                labels = [label if keep else IGNORE_INDEX for label, keep in zip(labels, mask, strict=True)]
        return cls([int(token) for token in input_ids], labels)

    @classmethod
    def labelled(cls, input_ids: Sequence[int], labels: Sequence[int], *masks: Sequence[int] | None) -> Example:
        if any(label not in (IGNORE_INDEX, token) for label, token in zip(labels, input_ids, strict=True)):
            raise UnsupportedError(f"each label must be {IGNORE_INDEX} or the token at the same position")
        return cls.masked(input_ids, [label != IGNORE_INDEX for label in labels], *masks)

    def part(self, span: slice) -> Example:
        return Example(self.input_ids[span], self.labels[span])

    def target_positions(self) -> list[int]:
        """The first token is never a target, because there is no token to predict it from."""
        return [at for at, label in enumerate(self.labels) if at > 0 and label != IGNORE_INDEX]


@dataclass(frozen=True)
class RowEncoder:
    tokenizer: Tokenizer
    args: SFTConfig
    formatting_func: Callable[[Row], Any] | None

    def encode(self, row: Row) -> Example:
        if row.get("input_ids") is not None:
            return self._encode_tokens(row)
        if self.formatting_func is not None:
            return self._encode_text(formatted_text(self.formatting_func, row))
        row = _content(row)
        if "prompt" in row and "completion" in row:
            return self._encode_completion(row)
        if messages := self._messages(row):
            return self._encode_conversation(messages, 0, _variables(row))
        if self.args.dataset_text_field not in row:
            raise ValueError(
                f"it needs the column {self.args.dataset_text_field!r}, 'messages', or 'prompt' and 'completion', but "
                f"has {list(row)}; set dataset_text_field or pass formatting_func"
            )
        return self._encode_text(row[self.args.dataset_text_field])

    def is_completion_only(self, row: Row) -> bool:
        if self.args.completion_only_loss is None:
            return "prompt" in row and "completion" in row
        return self.args.completion_only_loss

    def _messages(self, row: Row) -> Messages:
        turns = row.get("conversations") or []
        # TRL reads this column only in ShareGPT's format. Otherwise the script has usually formatted it into the text.
        if turns and "from" not in turns[0] and self.args.dataset_text_field in row:
            turns = []
        return [as_message(message) for message in row.get("messages") or turns]

    def _encode_tokens(self, row: Row) -> Example:
        if row.get("labels") is not None:
            return Example.labelled(row["input_ids"], row["labels"], row.get("attention_mask"))
        completion_mask = row.get("completion_mask") if self.is_completion_only(row) else None
        return Example.masked(row["input_ids"], row.get("attention_mask"), row.get("assistant_masks"), completion_mask)

    def _encode_text(self, text: str) -> Example:
        if self.args.assistant_only_loss:
            raise ValueError("assistant_only_loss needs a conversation, but the row is plain text")
        return Example.masked(self.tokenizer.encode(self._with_eos(text)))

    def _encode_completion(self, row: Row) -> Example:
        prompt, completion = row["prompt"], row["completion"]
        if isinstance(prompt, str):
            ids = self.tokenizer.encode(prompt + self._with_eos(completion))
            # Tokens can merge across the boundary, so the completion starts where the two encodings differ.
            start = common_prefix_length(self.tokenizer.encode(prompt), ids) if self.is_completion_only(row) else 0
            return Example.masked(ids, [at >= start for at in range(len(ids))])
        first_trained = len(prompt) if self.is_completion_only(row) else 0
        return self._encode_conversation(prompt + completion, first_trained, _variables(row))

    def _encode_conversation(self, messages: Messages, first_trained: int, variables: dict[str, Any]) -> Example:
        """The messages before number `first_trained` are the prompt."""
        for message in messages[first_trained:]:
            _refuse_marks(message)
        tokenizer, assistant_mask = self.tokenizer, None
        if self.args.assistant_only_loss:
            assistant_mask = tokenizer.assistant_mask(messages, variables)
            if assistant_mask is None:
                return Example.masked(*encode_with_assistant_mask(messages, first_trained, tokenizer, variables))
        ids = tokenizer.encode_chat(messages, False, variables)
        prompt_ids = tokenizer.encode_chat(messages[:first_trained], True, variables) if first_trained else []
        start = common_prefix_length(prompt_ids, ids)
        return Example.masked(ids, [at >= start for at in range(len(ids))], assistant_mask)

    def _with_eos(self, text: str) -> str:
        eos = self.tokenizer.eos_token or ""
        return text if text.endswith(eos) else text + eos


def as_message(message: dict[str, Any]) -> dict[str, Any]:
    if "from" in message and "role" not in message:
        marks = {name: message[name] for name in _MARKS if name in message}
        return {"role": _SHAREGPT_ROLES.get(message["from"], message["from"]), "content": message["value"], **marks}
    return message


def formatted_text(function: Callable[[Row], Any], row: Row) -> str:
    """Calls a `formatting_func` with a row, or with a batch if it was written for one, as older TRL required."""
    try:
        result = function(row)
    except Exception:
        if (text := _text_from_batch(function, row)) is None:
            raise
        return text
    if isinstance(result, str):
        return result

    if (text := _text_from_batch(function, row)) is not None:
        return text
    if _is_list_of_texts(result, 1):
        return str(result[0])
    raise UnsupportedError(
        f"formatting_func must return a text for a row, or a list with a text for each row of a batch: {result!r:.200}"
    )


def _text_from_batch(function: Callable[[Row], Any], row: Row) -> str | None:
    """A function takes batches if the number of its texts follows the number of rows."""
    # A function for single rows may fail on a batch in any way.
    with contextlib.suppress(Exception):
        one, two = (function({name: [value] * size for name, value in row.items()}) for size in (1, 2))
        if _is_list_of_texts(one, 1) and _is_list_of_texts(two, 2):
            return str(one[0])
    return None


def _is_list_of_texts(value: Any, length: int) -> bool:
    return isinstance(value, (list, tuple)) and len(value) == length and all(isinstance(text, str) for text in value)


def _refuse_marks(message: dict[str, Any]) -> None:
    is_reply = message.get("role") == "assistant"
    for name in _MARKS:
        if message.get(name, is_reply) != is_reply:
            raise UnsupportedError(
                f"a message has {name}={message[name]!r}, which SFTTrainer would ignore. Remove the key, give the rows "
                "input_ids and labels, or train on the file with `tina up`, which masks such replies"
            )


def _content(row: Row) -> Row:
    """Returns the columns that the row has a value in, without their padding."""
    tools = without_padding(row.get("tools")) or []
    tools = json.loads(tools) if isinstance(tools, str) else tools
    content = {name: without_padding(value, tools) for name, value in row.items() if value is not None}
    return {**content, "tools": tools} if tools else content


def _variables(row: Row) -> dict[str, Any]:
    variables = dict(row.get("chat_template_kwargs") or {})
    if tools := row.get("tools"):
        variables["tools"] = tools
    return variables
