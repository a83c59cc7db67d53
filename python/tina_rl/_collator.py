"""Applies a script's `data_collator`. Tina has no padded batches, so the collator gets one example at a time."""

from __future__ import annotations

import copy
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._rows import Row
from tina_rl._sft_data import Example

# The outputs after the first three only describe where the sequences of a batch begin.
_KNOWN_OUTPUTS = {
    "input_ids",
    "labels",
    "attention_mask",
    "position_ids",
    "token_type_ids",
    "seq_idx",
    "cu_seq_lens_q",
    "cu_seq_lens_k",
    "max_length_q",
    "max_length_k",
}


def check_supported(collator: Any) -> None:
    if getattr(collator, "mlm", False):
        raise UnsupportedError("Tina trains causal language models, so the data_collator needs mlm=False")
    if collator is not None and not callable(collator):
        raise UnsupportedError(f"data_collator must be a function, not {collator!r}")


def collate(collator: Any, row: Row) -> Example:
    """Returns the tokens and labels that the model would get for this row, without padding."""
    batch = collator([copy.deepcopy(dict(row))])
    if unknown := sorted(set(batch) - _KNOWN_OUTPUTS):
        raise UnsupportedError(f"the data_collator returns {unknown}, but Tina trains only on input_ids and labels")
    input_ids = _first_row(batch["input_ids"])
    labels = _first_row(batch["labels"]) if "labels" in batch else input_ids
    if "attention_mask" in batch:
        attended = [at for at, keep in enumerate(_first_row(batch["attention_mask"])) if keep]
        input_ids, labels = [input_ids[at] for at in attended], [labels[at] for at in attended]
    return Example.labelled(input_ids, labels)


def check_repeatable(collator: Any, row: Row) -> None:
    if collate(collator, row) != collate(collator, row):
        raise UnsupportedError(
            "the data_collator changes rows at random, but Tina applies it only once, before training; add the "
            "variants to the dataset instead"
        )


def pad_batch(rows: list[Row], pad_token_id: int) -> dict[str, Any]:
    """Collates as TRL does by default, for scripts that look at a batch."""
    import torch

    def padded(lists: list[list[int]], value: int) -> Any:
        tensors = [torch.as_tensor(one) for one in lists]
        return torch.nn.utils.rnn.pad_sequence(tensors, batch_first=True, padding_value=value)

    return {
        "input_ids": padded([row["input_ids"] for row in rows], pad_token_id),
        "labels": padded([row.get("labels", row["input_ids"]) for row in rows], -100),
        "attention_mask": padded([[1] * len(row["input_ids"]) for row in rows], 0),
    }


def _first_row(values: Any) -> list[int]:
    row = values[0]
    return list(row.tolist() if hasattr(row, "tolist") else row)
