"""The methods that all trainers share with `transformers.Trainer`."""

from __future__ import annotations

import abc
import contextlib
import json
import os
import random
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tina_rl._binary import TinaError, UnsupportedError, query_command
from tina_rl._optional import is_installed, required_import
from tina_rl._output import notify, write_line
from tina_rl._policy import Deferred, ModelFiles, Policy
from tina_rl._run import EpisodeResults, Event, Rollout, Run, RunOptions, Scores
from tina_rl._tokenizer import TinaTokenizer, Tokenizer, TransformersTokenizer, end_of_turn_id
from tina_rl._translate import Schedule, shared_keys
from tina_rl.config import TrainingArguments
from tina_rl.trainer import checkpoints, hub, run_inputs
from tina_rl.trainer.callbacks import CallbackHandler, TrainerControl, TrainerState
from tina_rl.trainer.compatibility import missing_attribute, refuse_distributed_launch, refuse_overrides
from tina_rl.trainer.loop import TrainingLoop
from tina_rl.trainer.metrics import mean
from tina_rl.trainer.run_inputs import RunPlan
from tina_rl.trainer.trackers import create_trackers


class TrainOutput(NamedTuple):
    global_step: int
    training_loss: float
    metrics: dict[str, float]


class Trainer(abc.ABC):
    _METHOD: str
    args: TrainingArguments
    _loop: TrainingLoop | None = None

    def __init__(
        self,
        model: Any,
        args: TrainingArguments,
        train_dataset: Any,
        eval_dataset: Any,
        processing_class: Any,
        callbacks: Sequence[Any] | None,
        peft_config: Any,
        quantization_config: Any,
    ) -> None:
        refuse_distributed_launch()
        refuse_overrides(self)
        # Translating the arguments now reports an unsupported one before any slow work.
        shared_keys(args, Schedule(1, 1, 1))
        if args.eval_strategy != "no" and eval_dataset is None:
            raise ValueError(f"eval_strategy={args.eval_strategy!r} needs an eval_dataset")
        _set_seed(args.seed)
        self.args = args
        self.train_dataset = train_dataset
        self.eval_dataset = eval_dataset
        self.policy = Policy(model, peft_config, args, quantization_config)
        self.state = TrainerState()
        self.control = TrainerControl()
        self.accelerator = args.distributed_state
        # This is Tina's folder for the last `train()`, which commands such as `tina serve` accept.
        self.run_dir: Path | None = None
        self._tokenizer = processing_class
        self._open_encoder: Tokenizer | None = None
        # This says whether the rows of the last run were conversations.
        self._is_conversational = False
        # These are the values since the last log, by mode and name. Subclasses of TRL's trainers add their own.
        self._metrics: dict[str, dict[str, list[Any]]] = {"train": defaultdict(list), "eval": defaultdict(list)}
        self.callback_handler = CallbackHandler(create_trackers(args))
        for callback in callbacks or []:
            self.add_callback(callback)
        os.makedirs(args.output_dir, exist_ok=True)
        self.fire("on_init_end")

    def __getattr__(self, name: str) -> Any:
        # A property that raised an AttributeError also ends up here. Calling it again shows the original error.
        if hasattr(type(self), name):
            return object.__getattribute__(self, name)
        raise missing_attribute(self, name)

    @abc.abstractmethod
    def _write_data(self, folder: Path, tokenizer: Tokenizer) -> RunPlan:
        """Writes the tokenized datasets into `folder`."""

    @abc.abstractmethod
    def _evaluate(self, dataset: Any) -> dict[str, Any]:
        """Returns the metrics of the current model on a dataset, without the prefix `eval_`."""

    @abc.abstractmethod
    def record_step(self, event: Event) -> None:
        """Adds the metrics of a step to those that the next log reports."""

    def _score(self, event: Event) -> Scores:
        raise TinaError(f"{type(self).__name__} has no rewards")

    def _play(self, rollout: Rollout) -> EpisodeResults:
        raise TinaError(f"{type(self).__name__} has no episodes")

    def check_unchanged(self) -> None:
        """Refuses what the script has changed since the last step, and what the run can't follow."""
        refuse_overrides(self)
        self.callback_handler.check_events()
        if model := self.policy.loaded:
            model.check_unchanged()

    @property
    def is_in_train(self) -> bool:
        return self._loop is not None

    @property
    def model(self) -> Any:
        """The model with the newest adapter. If it was given by name, the first access loads it."""
        self._sync_adapter()
        return self.policy.model

    @model.setter
    def model(self, model: Any) -> None:
        if self._loop is not None:
            raise UnsupportedError("trainer.model can't be replaced during training")
        self.policy = Policy(model, None, self.args, None)

    @property
    def processing_class(self) -> Any:
        if self._tokenizer is None:
            transformers = required_import("transformers", "The tokenizer object")
            self._tokenizer = transformers.AutoTokenizer.from_pretrained(self.policy.name, **self.policy.hub_options)
        return self._tokenizer

    @processing_class.setter
    def processing_class(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer

    tokenizer = processing_class

    def train(self, resume_from_checkpoint: bool | str | Path | None = None) -> TrainOutput:
        refuse_overrides(self)
        if model := self.policy.loaded:
            model.begin_training()
        output_dir = Path(self.args.output_dir).resolve()
        earlier = None
        if resume_from_checkpoint:
            run_dir = checkpoints.run_dir_to_resume(output_dir, resume_from_checkpoint)
            earlier = _earlier_checkpoint(run_dir, resume_from_checkpoint)
        else:
            run_dir = checkpoints.new_run_dir(output_dir)
        self.run_dir = run_dir
        self._metrics["train"].clear()
        if not self.policy.has_lora:
            notify(
                "the script has no LoRA config, and Tina doesn't train all weights. It trains an adapter on the linear "
                f"layers and merges it into the model, with its own learning rate instead of {self.args.learning_rate:g}. "
                "Embeddings and norms stay as they are. To choose the adapter and the rate, pass peft_config"
            )
        # Callbacks may use the model on its device, so it stays there if there are any.
        has_callbacks = self.callback_handler.has_script_callbacks
        with contextlib.nullcontext() if has_callbacks else self.policy.moved_off_gpu(), self._open_tokenizer():
            run, files, schedule = self._start_run(run_dir, self._write_data, resume=bool(resume_from_checkpoint))
            self._loop = TrainingLoop(self, run, run_dir, files, schedule)
            try:
                # A reward function may call the model object, which must then be up to date.
                with self.policy.before_forward(self._sync_adapter):
                    metrics = self._loop.train(_restore_state(earlier, run.reward_digests) if earlier else None)
            finally:
                self._loop = None
        self.log(metrics)
        self.fire("on_train_end")
        return TrainOutput(self.state.global_step, metrics["train_loss"], metrics)

    def evaluate(
        self, eval_dataset: Any = None, ignore_keys: Any = None, metric_key_prefix: str = "eval"
    ) -> dict[str, Any]:
        dataset = self.eval_dataset if eval_dataset is None else eval_dataset
        if isinstance(dataset, Mapping):
            results = [self.evaluate(one, None, f"{metric_key_prefix}_{name}") for name, one in dataset.items()]
            return {key: value for result in results for key, value in result.items()}
        started = time.monotonic()
        self._sync_adapter()
        metrics = {**self._evaluate(dataset), **self._take_metrics("eval")}
        metrics["runtime"] = round(time.monotonic() - started, 4)
        metrics = {f"{metric_key_prefix}_{name}": value for name, value in metrics.items()}
        self.log(metrics)
        self.fire("on_evaluate", metrics=metrics)
        return metrics

    def status(self) -> dict[str, Any]:
        """Returns what `tina status --json` prints, during training or after it."""
        if self.run_dir is None:
            raise TinaError("there is no status before train() has started")
        return dict(query_command("status", self.run_dir, "--json")[0])

    def log(self, logs: dict[str, Any], start_time: float | None = None) -> None:
        logs["epoch"] = self.state.epoch
        self.state.log_history.append({**logs, "step": self.state.global_step})
        self.fire("on_log", logs=logs)
        write_line(str({name: float(f"{v:.4g}") if isinstance(v, float) else v for name, v in logs.items()}))

    def log_training_metrics(self) -> None:
        latest = {name: self._metrics["train"].pop(name, []) for name in ("grad_norm", "learning_rate")}
        averages = self._take_metrics("train")
        if "loss" in averages:
            logs = {"loss": averages.pop("loss"), **{name: values[-1] for name, values in latest.items()}}
            self.log({**logs, "num_tokens": float(self.state.num_input_tokens_seen), **averages})

    def log_metrics(self, split: str, metrics: Mapping[str, Any]) -> None:
        write_line(f"***** {split} metrics *****")
        for name in sorted(metrics):
            write_line(f"  {name:<{max(map(len, metrics))}} = {metrics[name]}")

    def save_metrics(self, split: str, metrics: Mapping[str, Any], combined: bool = True) -> None:
        folder = Path(self.args.output_dir)
        (folder / f"{split}_results.json").write_text(json.dumps(metrics, indent=4, sort_keys=True))
        if combined:
            path = folder / "all_results.json"
            earlier = json.loads(path.read_text()) if path.exists() else {}
            path.write_text(json.dumps({**earlier, **metrics}, indent=4, sort_keys=True))

    def save_state(self) -> None:
        self.state.save_to_json(Path(self.args.output_dir) / checkpoints.STATE_FILE)

    def save_model(self, output_dir: str | Path | None = None, _internal_call: bool = False) -> None:
        folder = Path(output_dir or self.args.output_dir)
        self._sync_adapter()
        self.policy.load_for_saving()
        self._align_special_tokens()
        self.policy.save(folder)
        self.save_tokenizer(folder)
        if self.args.push_to_hub and not _internal_call:
            self.push_to_hub("Model save")

    def save_tokenizer(self, folder: Path) -> None:
        if self._tokenizer is not None or (is_installed("transformers") and not self.policy.name.endswith(".gguf")):
            self.processing_class.save_pretrained(str(folder))

    def create_model_card(
        self, model_name: str | None = None, dataset_name: str | None = None, tags: str | list[str] | None = None
    ) -> None:
        folder = Path(self.args.output_dir)
        name = model_name or (self.args.hub_model_id or folder.resolve().name).rpartition("/")[2]
        tags = [tags] if isinstance(tags, str) else list(tags or [])
        card = hub.model_card(name, self.policy.name, self._METHOD, self.policy.has_lora, dataset_name, tags)
        (folder / "README.md").write_text(card, encoding="utf-8")

    def push_to_hub(
        self,
        commit_message: str = "End of training",
        blocking: bool = True,
        token: str | None = None,
        revision: str | None = None,
        **card: Any,
    ) -> Any:
        self.save_model(_internal_call=True)
        self.create_model_card(**card)
        return hub.upload(self.args, commit_message, token, revision)

    def add_callback(self, callback: Any) -> None:
        self.callback_handler.add_callback(callback)

    def pop_callback(self, callback: Any) -> Any:
        return self.callback_handler.pop_callback(callback)

    def remove_callback(self, callback: Any) -> None:
        self.pop_callback(callback)

    def is_world_process_zero(self) -> bool:
        return True

    def is_local_process_zero(self) -> bool:
        return True

    def fire(self, event: str, **kwargs: Any) -> None:
        """Calls one method of every tracker and callback that has it."""
        if self.callback_handler.has_script_callbacks and self.policy.is_loaded:
            self._sync_adapter()
        model = self.policy.model if self.policy.is_loaded else Deferred(lambda: self.model)
        tokenizer = Deferred(lambda: self.processing_class) if self._tokenizer is None else self._tokenizer
        kwargs.update(model=model, processing_class=tokenizer, optimizer=None, lr_scheduler=None)
        kwargs.update(train_dataloader=None, eval_dataloader=None)
        for callback in list(self.callback_handler.callbacks):
            if method := getattr(callback, event, None):
                self.control = method(self.args, self.state, self.control, **kwargs) or self.control

    def _start_run(
        self, run_dir: Path, write_data: Callable[[Path, Tokenizer], RunPlan], *, resume: bool
    ) -> tuple[Run, ModelFiles, Schedule]:
        """Writes a run's inputs, starts Tina, and waits until it has loaded the model."""
        folder = run_dir / "inputs"
        folder.mkdir(exist_ok=True)
        with checkpoints.restored_on_error(folder), self._open_tokenizer() as tokenizer:
            plan = write_data(folder, tokenizer)
            self._align_special_tokens()
            files = self.policy.prepare(folder, resume, lambda: self.processing_class)
            keys = {**shared_keys(self.args, plan.schedule), **self.policy.config_keys(self.args), **plan.keys}
            own_ids = keys.get("sampling.stop_token_ids") or []
            keys["sampling.stop_token_ids"] = sorted({*own_ids, *self._stop_token_ids(tokenizer)})
            inputs = run_inputs.RunInputs(folder, self.args, is_resumed=resume)
            config = inputs.write_config(keys, files, self._chat_template())
            batches = inputs.write_batches(plan.batches)
            overrides = run_inputs.overrides(self.args)
            options = RunOptions(
                overrides,
                resume,
                batches,
                plan.episode_tokens,
                plan.reward_digests,
                self._score,
                self._play,
                files.hub_variables,
            )
            run = Run(config, options)
            run.wait_until_ready()
        return run, files, plan.schedule

    def _refuse_added_tokens(self, needed_ids: Iterable[int]) -> None:
        """With an adapter, TRL doesn't train embeddings either. Without one, a script relies on it."""
        if self.policy.has_lora or (model := self.policy.loaded) is None:
            return
        added = model.added_token_ids(self.processing_class)
        if added and (needed := sorted(added.intersection(needed_ids))):
            tokens = self.processing_class.convert_ids_to_tokens(needed[:5])
            raise UnsupportedError(
                f"the script added the tokens {tokens}, but Tina trains only LoRA adapters and can't learn their "
                "embeddings; write them as ordinary text, without add_tokens and resize_token_embeddings"
            )

    def _align_special_tokens(self) -> None:
        # A model with an adapter is saved without its config, so it needs no tokenizer for that.
        if (model := self.policy.loaded) and (self._tokenizer is not None or not self.policy.has_lora):
            model.align_special_tokens(self.processing_class, self._end_of_turn_id())

    def _end_of_turn_id(self) -> int | None:
        return end_of_turn_id(self._tokenizer) if self._is_conversational and self._tokenizer is not None else None

    def _chat_template(self) -> str | None:
        """Returns the chat template if it may differ from the one in the model's files."""
        has_template = self._tokenizer is not None and self._tokenizer.chat_template
        return str(self._tokenizer.get_chat_template()) if has_template else None

    def _stop_token_ids(self, tokenizer: Tokenizer) -> list[int]:
        config = getattr(self.policy.model, "generation_config", None) if self.policy.is_loaded else None
        ids = getattr(config, "eos_token_id", None)
        ids = [ids] if isinstance(ids, int) else list(ids or [])
        return [one for one in (*tokenizer.stop_token_ids, *ids, self._end_of_turn_id()) if one is not None]

    @contextlib.contextmanager
    def _open_tokenizer(self) -> Iterator[Tokenizer]:
        """Without a tokenizer object this starts a process, which nested calls share."""
        if self._tokenizer is not None or self.policy.is_loaded:
            yield TransformersTokenizer(self.processing_class)
        elif self._open_encoder is not None:
            yield self._open_encoder
        else:
            tokenizer = TinaTokenizer(self.policy.named_source, self.policy.hub_variables)
            with contextlib.closing(tokenizer) as self._open_encoder:
                try:
                    yield self._open_encoder
                finally:
                    self._open_encoder = None

    def _sync_adapter(self) -> None:
        if self._loop is not None:
            self._loop.sync_adapter()

    def _take_metrics(self, mode: str) -> dict[str, Any]:
        averages = {name: mean(values) for name, values in self._metrics[mode].items()}
        self._metrics[mode].clear()
        return averages


def _earlier_checkpoint(run_dir: Path, checkpoint: bool | str | Path) -> Path | None:
    candidates = checkpoints.list_checkpoints(run_dir)[-1:] + [Path(str(checkpoint))]
    return next((folder for folder in candidates if (folder / checkpoints.STATE_FILE).is_file()), None)


def _restore_state(checkpoint: Path, reward_digests: list[str]) -> TrainerState:
    state = TrainerState.load_from_json(checkpoint / checkpoints.STATE_FILE)
    rewards = checkpoint / checkpoints.REWARDS_FILE
    if state.best_metric is not None and rewards.is_file() and rewards.read_text("utf-8").split() != reward_digests:
        notify("a reward function has changed, so the best checkpoint is chosen among those from here on")
        state.best_metric = state.best_global_step = state.best_model_checkpoint = None
    return state


def _set_seed(seed: int) -> None:
    """Seeds the generators that reward functions and PEFT use, as TRL does."""
    random.seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.manual_seed(seed)
