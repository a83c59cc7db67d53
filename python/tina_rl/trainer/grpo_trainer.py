"""`GRPOTrainer`: reinforcement learning with the script's reward functions."""

from __future__ import annotations

import copy
import functools
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._output import notify, write_line
from tina_rl._rows import Row, encode_rows, is_stream, read_rows, write_rows
from tina_rl._run import Event
from tina_rl._tokenizer import Tokenizer
from tina_rl._translate import Keys, Schedule, completions_per_step, generation_batch_size, grpo_keys
from tina_rl.config import GRPOConfig, convert_arguments
from tina_rl.trainer import metrics
from tina_rl.trainer.base import Trainer
from tina_rl.trainer.compatibility import refuse_arguments
from tina_rl.trainer.reward_functions import RewardFunction, call_functions, check_functions, function_names


class GRPOTrainer(Trainer):
    _METHOD = "GRPO"
    args: GRPOConfig

    def __init__(
        self,
        model: Any,
        reward_funcs: RewardFunction | Sequence[RewardFunction] | None = None,
        args: Any = None,
        train_dataset: Any = None,
        eval_dataset: Any = None,
        processing_class: Any = None,
        reward_processing_classes: Any = None,
        callbacks: Sequence[Any] | None = None,
        optimizers: tuple[Any, Any] = (None, None),
        peft_config: Any = None,
        *,
        quantization_config: Any = None,
        tokenizer: Any = None,
        tools: Any = None,
        rollout_func: Any = None,
        environment_factory: Any = None,
    ) -> None:
        refuse_arguments(
            optimizers=optimizers, tools=tools, rollout_func=rollout_func, environment_factory=environment_factory
        )
        if args is None:
            name = model if isinstance(model, str) else model.name_or_path
            args = GRPOConfig(f"{name.rpartition('/')[2]}-GRPO")
        config = convert_arguments(args, GRPOConfig)
        grpo_keys(config)
        generation_batch_size(config)
        if config.metric_for_best_model in ("loss", "eval_loss"):
            raise UnsupportedError("Tina computes no eval_loss in GRPO; set metric_for_best_model='reward'")
        functions = [reward_funcs] if callable(reward_funcs) or isinstance(reward_funcs, str) else reward_funcs
        self.reward_funcs: list[Any] = list(functions or [])
        check_functions(self.reward_funcs)
        self.reward_func_names = function_names(self.reward_funcs)
        self.reward_weights = list(config.reward_weights or [1.0] * len(self.reward_funcs))
        if len(self.reward_weights) != len(self.reward_funcs):
            raise ValueError(
                f"there are {len(self.reward_weights)} reward_weights for {len(self.reward_funcs)} rewards"
            )
        self.num_generations = config.num_generations
        self.max_completion_length = config.max_completion_length
        self._rows: dict[str, Sequence[Row]] = {}
        # This is the dataset that the current run can evaluate on.
        self._held_out: Any = None
        self._extra_columns: dict[str, list[Any]] = {}
        self._last_completions: list[dict[str, Any]] = []
        tokenizer = processing_class if tokenizer is None else tokenizer
        super().__init__(
            model, config, train_dataset, eval_dataset, tokenizer, callbacks, peft_config, quantization_config
        )
        # TRL fixes its reference model here, so a new adapter doesn't become the reference of a second `train()`.
        self._has_reference_adapter = self.policy.has_lora and self.policy.starts_from_trained_adapter

    def record_step(self, event: Event) -> None:
        completions, learner = event["completions"], event["learner"]
        self.state.num_input_tokens_seen += sum(one["prompt_tokens"] + one["tokens"] for one in completions)
        values = {**metrics.learner_metrics(learner), **self._describe(completions, self.args.num_generations)}
        if self.args.beta != 0:
            values["kl"] = learner["kl"]
        values["clip_ratio/region_mean"] = learner["clip_fraction"]
        values["step_time"] = event["seconds"]
        for name, value in values.items():
            self._metrics["train"][name].append(value)
        self._last_completions = completions

    def log_training_metrics(self) -> None:
        super().log_training_metrics()
        if self.args.log_completions and self._last_completions:
            table = self._completions_table()
            for row in table[: self.args.num_completions_to_print]:
                write_line("\n".join(f"{name}: {value}" for name, value in row.items()) + "\n")
            self.fire("on_completions", table=table)

    def _write_data(self, folder: Path, tokenizer: Tokenizer) -> tuple[Schedule, Keys]:
        args, batch = self.args, completions_per_step(self.args)
        prompts_per_step, remainder = divmod(batch, args.num_generations)
        if remainder:
            # The first releases of TRL and Unsloth count the batch in prompts, and today's TRL rejects such a config.
            prompts_per_step = batch
            notify(
                f"the batch size {batch} isn't a multiple of num_generations={args.num_generations}, so it is taken as "
                "the number of prompts per step"
            )
        if is_stream(self.train_dataset) and self.train_dataset is not None and args.max_steps <= 0:
            raise ValueError("train_dataset has no length, so max_steps is required")
        rows = read_rows(self.train_dataset, "train_dataset", limit=max(args.max_steps, 0) * prompts_per_step)
        self._rows["train"] = rows
        keys = {**self._method_keys(), "data.source": folder / "train.jsonl"}
        keys["data.chat"] = self._write_prompts(keys["data.source"], rows, "train_dataset", tokenizer)
        evaluates = args.eval_strategy != "no" or args.eval_on_start
        self._held_out = self.eval_dataset if evaluates and not isinstance(self.eval_dataset, dict) else None
        if self._held_out is not None:
            keys.update(self._write_held_out(folder, tokenizer, self._held_out))
        steps_per_epoch = max(len(rows) // prompts_per_step, 1)
        return Schedule.of(args, prompts_per_step, steps_per_epoch, args.num_iterations), keys

    def _method_keys(self) -> Keys:
        # A subclass may have changed the list since the constructor.
        self.reward_func_names = function_names(self.reward_funcs)
        rewards = [
            {"kind": "caller", "name": name, "weight": float(weight), "not_judged": "omit"}
            for name, weight in zip(self.reward_func_names, self.reward_weights, strict=True)
        ]
        # The default is the initial adapter. It is left unset, so that runs of older releases resume with their own.
        reference = None if self._has_reference_adapter or self.args.beta == 0 else "base"
        return {**grpo_keys(self.args), "algorithm.kl_reference": reference, "reward": rewards}

    def _write_held_out(self, folder: Path, tokenizer: Tokenizer, dataset: Any) -> Keys:
        rows = self._rows["eval"] = read_rows(dataset, "eval_dataset")
        path = folder / "eval.jsonl"
        return {
            "data.chat": self._write_prompts(path, rows, "eval_dataset", tokenizer),
            "data.held_out_source": path,
            "data.held_out": len(rows),
            "eval.samples": self.args.num_generations_eval or self.args.num_generations,
            "eval.temperature": grpo_keys(self.args)["sampling.temperature"],
        }

    def _write_prompts(self, path: Path, rows: Sequence[Row], name: str, tokenizer: Tokenizer) -> bool:
        """Returns whether the prompts are conversations, as messages or with the chat template already applied."""

        def encode(row: Row) -> list[int]:
            if "prompt" not in row:
                raise ValueError(f"it has no column 'prompt', only {list(row)}")
            if isinstance(row["prompt"], str):
                return tokenizer.encode(row["prompt"])
            return tokenizer.encode_chat(row["prompt"], True, self.args.chat_template_kwargs or {})

        prompts = encode_rows(rows, name, encode)
        if limit := self.args.max_prompt_length:
            if truncated := sum(len(prompt) > limit for prompt in prompts):
                notify(f"{truncated} prompts of {name} keep only their last {limit} tokens (max_prompt_length)")
            prompts = [prompt[-limit:] for prompt in prompts]
        write_rows(path, ({"input_ids": prompt} for prompt in prompts))
        is_templated = tokenizer.has_chat_template and not set(tokenizer.stop_token_ids).isdisjoint(prompts[0])
        return is_templated or not isinstance(rows[0]["prompt"], str)

    def _evaluate(self, dataset: Any) -> dict[str, Any]:
        if self._loop is not None and dataset is self._held_out:
            event = self._loop.run.evaluate()
        else:
            event = self._evaluate_in_new_run(dataset)
        return self._describe(event["completions"], self.args.num_generations_eval or self.args.num_generations)

    def _evaluate_in_new_run(self, dataset: Any) -> Event:
        """Evaluates the current model as the initial policy of a run that never trains."""

        def write_data(folder: Path, tokenizer: Tokenizer) -> tuple[Schedule, Keys]:
            keys = {**self._method_keys(), **self._write_held_out(folder, tokenizer, dataset)}
            return Schedule(1, 1, 1), {**keys, "data.source": keys["data.held_out_source"], "cluster.page_port": 0}

        rows = dict(self._rows)
        with tempfile.TemporaryDirectory(dir=self.args.output_dir, prefix="_evaluation-") as folder:
            run, _, _ = self._start_run(Path(folder).resolve(), resume=False, data=write_data)
            try:
                run.wait_until_ready()
                return run.evaluate()
            finally:
                run.stop()
                self._rows = rows

    def _score(self, event: Event) -> list[list[float | None]]:
        mode, sampled = "eval" if event["evaluation"] else "train", event["completions"]
        size = generation_batch_size(self.args) if mode == "train" else None
        size = size or len(sampled)
        extra_columns: dict[str, list[Any]] = {}
        parts = [
            self._call_rewards(mode, sampled[at : at + size], extra_columns) for at in range(0, len(sampled), size)
        ]
        if mode == "train":
            self._extra_columns = extra_columns
        return [[value for part in columns for value in part] for columns in zip(*parts, strict=True)]

    def _call_rewards(
        self, mode: str, sampled: list[Event], extra_columns: dict[str, list[Any]]
    ) -> list[list[float | None]]:
        # Each completion gets its own copy of the row, because reward functions may change their arguments.
        rows = [copy.deepcopy(self._rows[mode][int(one["example"])]) for one in sampled]
        completion_ids = [one["token_ids"] for one in sampled]
        completions: list[Any] = [one["completion"] for one in sampled]
        if self._tokenizer is not None:
            completions = self._tokenizer.batch_decode(completion_ids, skip_special_tokens=True)
        if not isinstance(rows[0]["prompt"], str):
            completions = [[{"role": "assistant", "content": text}] for text in completions]
        columns = [name for name in rows[0] if name not in ("prompt", "completion", "completion_ids")]
        arguments = {
            **{name: [row.get(name) for row in rows] for name in columns},
            "prompts": [row["prompt"] for row in rows],
            "completions": completions,
            "completion_ids": completion_ids,
            "trainer_state": self.state,
            "log_extra": lambda column, values: extra_columns.setdefault(column, []).extend(values),
            "log_metric": functools.partial(self._log_metric, mode),
        }
        return call_functions(self.reward_funcs, arguments)

    def _log_metric(self, mode: str, name: str, value: float) -> None:
        self._metrics[mode][name].append(float(value))

    def _describe(self, completions: list[dict[str, Any]], group_size: int) -> dict[str, Any]:
        return metrics.completion_metrics(completions, self.reward_func_names, self.reward_weights, group_size)

    def _completions_table(self) -> list[dict[str, Any]]:
        table, seen = [], set()
        for at, completion in enumerate(self._last_completions):
            prompt = self._rows["train"][int(completion["example"])]["prompt"]
            prompt = prompt if isinstance(prompt, str) else json.dumps(prompt, ensure_ascii=False)
            if self.args.log_unique_prompts and prompt in seen:
                continue
            seen.add(prompt)
            row = {"step": self.state.global_step, "prompt": prompt, "completion": completion["completion"]}
            row.update(zip(self.reward_func_names, completion["rewards"], strict=True))
            row.update({name: values[at] if at < len(values) else None for name, values in self._extra_columns.items()})
            table.append(row)
        return table
