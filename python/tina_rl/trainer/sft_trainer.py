"""`SFTTrainer`: supervised fine-tuning on texts, conversations, or prompts with completions."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from tina_rl import _collator
from tina_rl._binary import UnsupportedError, query_command
from tina_rl._optional import required_import
from tina_rl._order import chunks, example_batches
from tina_rl._output import notify
from tina_rl._rows import Row, is_stream, read_rows, write_rows
from tina_rl._run import Event
from tina_rl._sft_data import Example, RowEncoder
from tina_rl._sft_dataset import SFTDataset
from tina_rl._tokenizer import Tokenizer
from tina_rl._translate import Schedule
from tina_rl.config import SFTConfig, convert_arguments
from tina_rl.trainer import metrics
from tina_rl.trainer.base import Trainer
from tina_rl.trainer.compatibility import refuse_arguments
from tina_rl.trainer.run_inputs import RunPlan, device_keys

# Older versions of TRL took these as arguments of the trainer.
_MOVED_ARGUMENTS = {"dataset_kwargs", "dataset_num_proc", "dataset_text_field", "max_seq_length", "packing"}


class SFTTrainer(Trainer):
    _METHOD = "SFT"
    args: SFTConfig
    _train_dataset: Any
    _has_token_columns: bool

    def __init__(
        self,
        model: Any,
        args: Any = None,
        data_collator: Any = None,
        train_dataset: Any = None,
        eval_dataset: Any = None,
        processing_class: Any = None,
        *,
        callbacks: Sequence[Any] | None = None,
        peft_config: Any = None,
        formatting_func: Callable[[Row], Any] | None = None,
        quantization_config: Any = None,
        tokenizer: Any = None,
        **others: Any,
    ) -> None:
        _collator.check_supported(data_collator)
        moved = {name: others.pop(name) for name in _MOVED_ARGUMENTS & set(others)}
        refuse_arguments(**others)
        if args is None:
            name = model if isinstance(model, str) else model.name_or_path
            args = SFTConfig(f"{name.rpartition('/')[2]}-SFT")
        config = convert_arguments(args, SFTConfig)
        for name, value in moved.items():
            if value is not None:
                setattr(config, name, value)
        _check_arguments(config)
        self._formatting_func = formatting_func
        self._data_collator = data_collator
        self._lengths: list[int] = []
        tokenizer = processing_class if tokenizer is None else tokenizer
        super().__init__(
            model, config, train_dataset, eval_dataset, tokenizer, callbacks, peft_config, quantization_config
        )
        if config.eos_token or config.chat_template_path:
            self._customize_tokenizer()

    @property
    def train_dataset(self) -> Any:
        """As in TRL, the rows have `input_ids` and `labels`. They are tokenized when a script first asks for them."""
        if not self._has_token_columns and not is_stream(self._train_dataset):
            with self._open_tokenizer() as tokenizer:
                self._train_dataset = self._training_set(tokenizer).with_token_columns()
            self._has_token_columns = True
        return self._train_dataset

    @train_dataset.setter
    def train_dataset(self, dataset: Any) -> None:
        self._train_dataset = dataset
        self._has_token_columns = False

    @property
    def data_collator(self) -> Any:
        if self._data_collator is not None:
            return self._data_collator
        tokenizer = self.processing_class
        pad_token_id = tokenizer.eos_token_id if tokenizer.pad_token_id is None else tokenizer.pad_token_id
        return functools.partial(_collator.pad_batch, pad_token_id=pad_token_id)

    @data_collator.setter
    def data_collator(self, collator: Any) -> None:
        _collator.check_supported(collator)
        self._data_collator = collator

    def get_train_dataloader(self) -> Any:
        """Returns batches for a script to look at. Training doesn't use them."""
        data = required_import("torch.utils.data", "get_train_dataloader()")
        with self._open_tokenizer() as tokenizer:
            items = self._training_set(tokenizer).batch_items()
        size = self.args.per_device_train_batch_size
        order = itertools.islice(self._batches(len(items), size), math.ceil(self._epoch_size(len(items)) / size))
        # The script's collator has been applied already, so only the padding is missing.
        pad = functools.partial(_collator.pad_batch, pad_token_id=self.processing_class.pad_token_id or 0)
        rows = [{name: [x for one in item for x in vars(one)[name]] for name in vars(item[0])} for item in items]
        return data.DataLoader(rows, batch_sampler=list(order), collate_fn=pad)

    def record_step(self, event: Event) -> None:
        self.state.num_input_tokens_seen += sum(self._lengths[int(example)] for example in event["examples"])
        for name, value in metrics.learner_metrics(event["learner"]).items():
            self._metrics["train"][name].append(value)

    def _customize_tokenizer(self) -> None:
        tokenizer = self.processing_class
        if eos_token := self.args.eos_token:
            if eos_token not in tokenizer.get_vocab():
                raise ValueError(f"eos_token={eos_token!r} is not in the tokenizer's vocabulary")
            tokenizer.eos_token = eos_token
        if path := self.args.chat_template_path:
            tokenizer.chat_template = Path(path).read_text(encoding="utf-8")

    def _dataset(self, rows: Sequence[Row], name: str, tokenizer: Tokenizer, *, is_packed: bool) -> SFTDataset:
        encoder = RowEncoder(tokenizer, self.args, self._formatting_func)
        return SFTDataset(rows, name, encoder, self._data_collator, is_packed)

    def _training_set(self, tokenizer: Tokenizer) -> SFTDataset:
        args, dataset = self.args, self._train_dataset
        if dataset is not None and is_stream(dataset) and (args.max_steps <= 0 or args.packing):
            raise ValueError("train_dataset has no length, so it needs max_steps and can't be packed")
        batch = args.per_device_train_batch_size * args.gradient_accumulation_steps
        rows = read_rows(dataset, "train_dataset", limit=max(args.max_steps, 0) * batch)
        if is_stream(dataset) or getattr(dataset, "format", {}).get("type") == "custom":
            notify(f"{len(rows)} rows of train_dataset are read before training, so callbacks can't influence them")
        first = rows[0]
        self._is_conversational |= "messages" in first or isinstance(first.get("prompt"), list)
        return self._dataset(rows, "train_dataset", tokenizer, is_packed=args.packing)

    def _epoch_size(self, count: int) -> int:
        size = self.args.per_device_train_batch_size
        return (count // size * size or count) if self.args.dataloader_drop_last else count

    def _batches(self, count: int, size: int) -> Iterator[Sequence[int]]:
        args = self.args
        seed = args.seed if args.data_seed is None else args.data_seed
        is_shuffled = args.train_sampling_strategy == "random" and not is_stream(self._train_dataset)
        return example_batches(count, self._epoch_size(count), size, seed if is_shuffled else None)

    def _write_data(self, folder: Path, tokenizer: Tokenizer) -> RunPlan:
        args = self.args
        _check_arguments(args)
        items = self._training_set(tokenizer).batch_items()
        examples = [example for item in items for example in item]
        self._refuse_added_tokens(token for example in examples for token in example.input_ids)
        write_rows(folder / "train.jsonl", map(vars, examples))
        self._lengths = [len(example.input_ids) for example in examples]

        size = args.per_device_train_batch_size * args.gradient_accumulation_steps
        micro_batches = math.ceil(self._epoch_size(len(items)) / args.per_device_train_batch_size)
        schedule = Schedule.of(args, size, math.ceil(micro_batches / args.gradient_accumulation_steps))
        schedule = dataclasses.replace(schedule, epochs_per_full_step=args.gradient_accumulation_steps / micro_batches)
        # Tina numbers the examples, and a packed row has several.
        starts = [0, *itertools.accumulate(map(len, items))]
        batches = itertools.islice(self._batches(len(items), size), schedule.steps)
        keys = {
            "data.source": folder / "train.jsonl",
            "data.chat": tokenizer.has_chat_template,
            "sft.steps": schedule.steps,
            "sft.shared_schedule": True,
            "sampling.max_tokens": max(len(one.input_ids) - one.target_positions()[0] for one in examples),
        }
        return RunPlan(
            schedule, keys, [[n for at in one for n in range(starts[at], starts[at + 1])] for one in batches]
        )

    def _evaluate(self, dataset: Any) -> dict[str, Any]:
        is_packed = self.args.packing if self.args.eval_packing is None else self.args.eval_packing
        with self._open_tokenizer() as tokenizer:
            rows = read_rows(dataset, "eval_dataset")
            items = self._dataset(rows, "eval_dataset", tokenizer, is_packed=is_packed).batch_items()
        size = self.args.per_device_eval_batch_size
        if self.args.dataloader_drop_last:
            items = items[: len(items) // size * size] or items
        losses = iter(self._token_losses([example for item in items for example in item]))
        # As in `transformers`, each batch has a mean over its tokens, and counts once for each of its rows.
        total = 0.0
        for batch in chunks(items, size):
            total += len(batch) * statistics.fmean(loss for item in batch for _ in item for loss in next(losses))
        return {"loss": total / len(items)}

    def _token_losses(self, examples: list[Example]) -> list[list[float]]:
        with tempfile.TemporaryDirectory(dir=self.args.output_dir, prefix="_evaluation-") as folder:
            if self._loop is None:
                files = self.policy.prepare(Path(folder).resolve(), False, lambda: self.processing_class)
            elif self._loop.run.step > 0:
                files = dataclasses.replace(self._loop.files, initial_adapter=self.policy.adapter)
            else:
                files = self._loop.files
            keys = device_keys(self.args, files, self.policy.config_keys(self.args)["model.dtype"])
            options = [
                f"--model={files.source}",
                f"--device={keys['learner.device']}",
                f"--dtype={keys['model.dtype']}",
            ]
            options += [f"--adapter={files.initial_adapter}"] if files.initial_adapter else []
            lines = ({"tokens": one.input_ids} for one in examples)
            replies = query_command("logprobs", *options, lines=lines, variables=files.hub_variables)
        # The first log-prob is that of the second token.
        pairs = zip(examples, replies, strict=True)
        return [[-reply["logprobs"][at - 1] for at in example.target_positions()] for example, reply in pairs]


def _check_arguments(args: SFTConfig) -> None:
    if args.loss_type not in ("nll", "chunked_nll"):
        raise UnsupportedError(f"Tina doesn't support loss_type={args.loss_type!r}; it trains on the cross-entropy")
    if args.chat_template_path and not Path(args.chat_template_path).is_file():
        raise UnsupportedError("Tina supports chat_template_path only as a Jinja file, not as another model's name")
    if unknown := set(args.dataset_kwargs or {}) - {
        "skip_prepare_dataset",
        "add_special_tokens",
        "append_concat_token",
    }:
        raise UnsupportedError(f"Tina doesn't support dataset_kwargs {sorted(unknown)}")
    if args.packing_strategy not in ("bfd", "bfd_split", "wrapped"):
        raise UnsupportedError(f"Tina doesn't support packing_strategy={args.packing_strategy!r}")
