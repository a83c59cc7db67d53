"""Prepares a dataset for SFT in TRL's order: tokenizing, truncating or packing, shuffling, and collating."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tina_rl import _collator, _packing
from tina_rl._optional import optional_import
from tina_rl._order import TorchGenerator
from tina_rl._output import notify
from tina_rl._rows import Row, encode_rows
from tina_rl._sft_data import Example, RowEncoder

# These columns have a value for each token, so they no longer fit once a row is truncated.
_TOKEN_COLUMNS = ("input_ids", "labels", "attention_mask", "assistant_masks", "completion_mask")


@dataclass(frozen=True)
class SFTDataset:
    rows: Sequence[Row]
    # This is the trainer's argument that holds the rows, for messages.
    name: str
    encoder: RowEncoder
    collator: Any
    is_packed: bool

    @property
    def max_length(self) -> int | None:
        args = self.encoder.args
        return None if self._is_prepared_by_script else args.max_seq_length or args.max_length

    @property
    def _is_prepared_by_script(self) -> bool:
        return bool((self.encoder.args.dataset_kwargs or {}).get("skip_prepare_dataset"))

    def batch_items(self) -> list[list[Example]]:
        """Returns what a batch size counts: single examples, or the examples of each packed row."""
        items = self._collated(self._uncollated())
        usable = [[example for example in item if example.target_positions()] for item in items]
        if not any(usable):
            raise ValueError(f"no row of {self.name} has a token to train on within max_length={self.max_length}")
        if not all(usable):
            notify(f"{usable.count([])} rows of {self.name} are left out, because they have no token to train on")
        usable = [item for item in usable if item]
        return self._shuffled(usable)

    def with_token_columns(self) -> Any:
        """Returns the dataset with `input_ids` and `labels`, as TRL's `trainer.train_dataset` has them."""
        if self._is_prepared_by_script:
            return self.rows
        encoded = self._encoded()
        columns = {name: [getattr(example, name) for _, example in encoded] for name in ("input_ids", "labels")}
        dataset: Any = self.rows
        if not hasattr(dataset, "add_column"):
            return [{**_without_tokens(dataset[number]), **vars(example)} for number, example in encoded]
        dataset = dataset.select([number for number, _ in encoded])
        # The new columns come first, because a dataset without columns forgets its length.
        for name, values in columns.items():
            dataset = dataset.add_column(f"_{name}", values)
        dataset = dataset.remove_columns([name for name in _TOKEN_COLUMNS if name in dataset.column_names])
        return dataset.rename_columns({f"_{name}": name for name in columns})

    def _encoded(self) -> list[tuple[int, Example]]:
        """Returns each example with the number of its row. They are truncated, unless packing will do that."""
        first = self.rows[0]
        if "completion_mask" in first and "labels" not in first and not self.encoder.is_completion_only(first):
            notify(f"as in TRL, the column completion_mask of {self.name} is only used with completion_only_loss=True")
        examples = list(enumerate(encode_rows(self.rows, self.name, self.encoder.encode)))
        length, args = self.max_length, self.encoder.args
        if length is None:
            return examples
        truncated = sum(len(example.input_ids) > length for _, example in examples)
        if truncated and not (self.is_packed and args.packing_strategy != "bfd"):
            notify(f"{truncated} of {len(examples)} rows of {self.name} are truncated to max_length={length} tokens")
        if self.is_packed:
            return examples
        span = slice(-length, None) if args.truncation_mode == "keep_end" else slice(length)
        return [(number, example.part(span)) for number, example in examples]

    def _uncollated(self) -> list[list[Row]]:
        if self._is_prepared_by_script and self.collator is not None:
            return [[row] for row in self.rows]
        encoded = self._encoded()
        if self.is_packed and self.max_length is not None:
            examples = self._shuffled([example for _, example in encoded])
            packed = _packing.pack(examples, self.max_length, self.encoder.args.packing_strategy)
            return [[vars(example) for example in row] for row in packed]
        # The collators of `transformers` fail on other columns, and don't need them.
        is_own = self.collator is not None and not type(self.collator).__module__.startswith("transformers.")
        if is_own and not self.encoder.args.remove_unused_columns:
            return [[{**_without_tokens(self.rows[number]), **vars(example)}] for number, example in encoded]
        return [[vars(example)] for _, example in encoded]

    def _collated(self, items: list[list[Row]]) -> list[list[Example]]:
        if self.collator is None:
            return [[Example(**row) for row in item] for item in items]
        _collator.check_repeatable(self.collator, items[0][0])
        return [[_collator.collate(self.collator, row) for row in item] for item in items]

    def _shuffled(self, items: list[Any]) -> list[Any]:
        args = self.encoder.args
        if not args.shuffle_dataset or self._is_prepared_by_script:
            return items
        # `Dataset.shuffle` draws its order from NumPy.
        if numpy := optional_import("numpy"):
            return [items[at] for at in numpy.random.default_rng(args.seed).permutation(len(items))]
        return [items[at] for at in TorchGenerator(args.seed).permutation(len(items))]


def _without_tokens(row: Row) -> dict[str, Any]:
    return {name: value for name, value in row.items() if name not in _TOKEN_COLUMNS}
