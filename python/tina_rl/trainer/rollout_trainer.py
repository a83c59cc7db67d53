"""What the trainers for reinforcement learning share: prompts, episodes, rewards and their metrics.

Usually all prompts are tokenized before training, and the binary only asks for the rewards (`_score`). If a prompt
depends on when it is read, or the model may call tools, the script plays each step's episodes itself (`_play`).
"""

from __future__ import annotations

import abc
import copy
import functools
import itertools
import json
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from tina_rl import _toml
from tina_rl._binary import UnsupportedError
from tina_rl._optional import required_import
from tina_rl._order import chunks, prompt_batches
from tina_rl._output import notify, write_line
from tina_rl._rows import Row, check_dataset, check_row, encode_rows, is_stream, read_rows, write_rows
from tina_rl._run import EpisodeResults, Event, Rollout, Scores
from tina_rl._tokenizer import Tokenizer
from tina_rl._translate import Keys, Schedule, completions_per_step, generation_batch_size
from tina_rl.config import RolloutArguments, convert_arguments
from tina_rl.trainer import metrics, responses
from tina_rl.trainer.base import Trainer
from tina_rl.trainer.compatibility import refuse_arguments
from tina_rl.trainer.episodes import Episode, EpisodePlayer, EpisodeRules, set_completion
from tina_rl.trainer.prompts import PromptEncoder
from tina_rl.trainer.reward_code import code_digest
from tina_rl.trainer.reward_functions import RewardFunction, call_functions, check_functions, function_names
from tina_rl.trainer.row_batches import RowBatches, is_dynamic
from tina_rl.trainer.run_inputs import EPISODE_TOKENS_KEY, RunPlan
from tina_rl.trainer.settings import Setting, change_refused
from tina_rl.trainer.tools import Environments, Tool, methods_of

# The learner reserves memory for the longest conversation, so prompts that aren't known in advance need a limit.
_DEFAULT_PROMPT_TOKENS = 4096
_PLACEHOLDER_ROW = {"input_ids": [0, 1]}


class RolloutTrainer(Trainer):
    _CONFIG: type[RolloutArguments]
    _IS_LIMIT_PER_TURN = False
    args: RolloutArguments

    beta = Setting()
    chat_template_kwargs = Setting()
    epsilon_high = Setting(default="epsilon")
    epsilon_low = Setting("epsilon")
    log_completions = Setting()
    mask_truncated_completions = Setting()
    max_completion_length = Setting()
    max_prompt_length = Setting()
    max_tool_calling_iterations = Setting()
    min_p = Setting()
    num_generations = Setting()
    num_generations_eval = Setting(default="num_generations")
    num_iterations = Setting()
    repetition_penalty = Setting()
    shuffle_dataset = Setting()
    temperature = Setting()
    top_k = Setting()
    top_p = Setting()
    use_vllm = Setting()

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
        tools: Sequence[Tool] | None = None,
        rollout_func: Any = None,
        environment_factory: Any = None,
    ) -> None:
        refuse_arguments(optimizers=optimizers, rollout_func=rollout_func)
        if args is None:
            name = model if isinstance(model, str) else model.name_or_path
            args = self._CONFIG(f"{name.rpartition('/')[2]}-{self._METHOD}")
        self.args = convert_arguments(args, self._CONFIG)
        self._algorithm_keys()
        generation_batch_size(self.args)
        if self.args.metric_for_best_model in ("loss", "eval_loss"):
            raise UnsupportedError(f"Tina computes no eval_loss in {self._METHOD}; set metric_for_best_model='reward'")
        self.tools = list(tools or [])
        self._environment_pool = None if environment_factory is None else Environments(environment_factory)
        # These are the environments of the completions that are being scored.
        self.environments: list[Any] | None = None
        self._set_rewards(reward_funcs)
        self._rows: dict[str, Sequence[Row]] = {}
        self._row_batches: RowBatches | None = None
        # This is the dataset that the current run can evaluate on.
        self._held_out: Any = None
        # In asynchronous training, a step is scored some time before it is logged.
        self._tables: dict[int, list[dict[str, Any]]] = {}
        self._last_table: list[dict[str, Any]] = []
        self._fixed_inputs: dict[str, Any] = {}
        self._prompt_encoder = PromptEncoder(self.args)
        tokenizer = processing_class if tokenizer is None else tokenizer
        super().__init__(
            model, self.args, train_dataset, eval_dataset, tokenizer, callbacks, peft_config, quantization_config
        )
        self._enable_tools()
        # TRL fixes its reference model here, so a new adapter doesn't become the reference of a second `train()`.
        self._has_reference_adapter = self.policy.has_lora and self.policy.starts_from_trained_adapter

    @abc.abstractmethod
    def _algorithm_keys(self) -> Keys:
        """Translates the arguments, and refuses those that are unsupported."""

    def _total_reward(self, rewards: Sequence[float | None]) -> float | None:
        return metrics.total_reward(rewards, self._weights())

    def record_step(self, event: Event) -> None:
        completions, learner = event["completions"], event["learner"]
        self.state.num_input_tokens_seen += sum(one["prompt_tokens"] + one["tokens"] for one in completions)
        described = metrics.completion_metrics(
            completions, self.reward_func_names, self._weights(), self.num_generations
        )
        values = {**metrics.learner_metrics(learner), **described}
        if self.beta != 0:
            values["kl"] = learner["kl"] or 0.0
        # Completions with zero advantage aren't trained on, and none of their tokens is clipped.
        tokens = sum(one["tokens"] for one in completions) * self.num_iterations
        clipped = (learner["clip_fraction"] or 0.0) * learner["tokens_trained"]
        values["clip_ratio/region_mean"] = clipped / tokens
        values["step_time"] = event["seconds"]
        for name, value in values.items():
            self._metrics["train"][name].append(value)
        self._last_table = self._tables.pop(event["step"], [])

    def log_training_metrics(self) -> None:
        super().log_training_metrics()
        if self.log_completions and self._last_table:
            table = [{"step": self.state.global_step, **row} for row in self._last_table]
            if self.args.log_unique_prompts:
                table = list({row["prompt"]: row for row in reversed(table)}.values())[::-1]
            for row in table[: self.args.num_completions_to_print]:
                write_line("\n".join(f"{name}: {value}" for name, value in row.items()) + "\n")
            self.fire("on_completions", table=table)

    def check_unchanged(self) -> None:
        super().check_unchanged()
        current = self._inputs_fixed_at_start()
        for name, value in self._fixed_inputs.items():
            if current.get(name) != value:
                raise change_refused(name)
        if (model := self.policy.loaded) and not self.use_vllm:
            model.check_generation_config()

    def get_train_dataloader(self) -> Any:
        """Returns the batches of an epoch for a script to look at. Training doesn't use them."""
        data = required_import("torch.utils.data", "get_train_dataloader()")
        size = self._prompts_per_step()
        if is_stream(self.train_dataset):
            return data.DataLoader(self.train_dataset, batch_size=size, collate_fn=list)
        count = len(self.train_dataset)
        batches = itertools.islice(prompt_batches(count, size, self._shuffle_seed()), max(count // size, 1))
        repeated = [[number for number in batch for _ in range(self.num_generations)] for batch in batches]
        return data.DataLoader(self.train_dataset, batch_sampler=repeated, collate_fn=list)

    def _set_rewards(self, reward_funcs: Any) -> None:
        functions = [reward_funcs] if callable(reward_funcs) or isinstance(reward_funcs, str) else reward_funcs
        self.reward_funcs: list[Any] = list(functions or [])
        self.reward_weights: Any = list(self.args.reward_weights or [1.0] * len(self.reward_funcs))
        if self._environment_pool is not None:
            own = self._environment_pool.reward_functions()
            self.reward_funcs += own
            self.reward_weights += [1.0] * len(own)
        check_functions(self.reward_funcs)
        self._weights()
        self.reward_func_names = function_names(self.reward_funcs)

    def _weights(self) -> list[float]:
        """The script may have replaced the list, for example by a tensor."""
        if len(self.reward_weights) != len(self.reward_funcs):
            raise ValueError(
                f"there are {len(self.reward_weights)} reward_weights for {len(self.reward_funcs)} rewards"
            )
        return [float(weight) for weight in self.reward_weights]

    def _enable_tools(self) -> None:
        environments = self._environment_pool.one_of_each() if self._environment_pool else []
        if self.tools or any(map(methods_of, environments)):
            responses.enable_tool_calls(self.processing_class)

    @property
    def _has_episodes(self) -> bool:
        return bool(self.tools) or self._environment_pool is not None

    def _inputs_fixed_at_start(self) -> dict[str, Any]:
        """Returns what TRL would read again at every step, and what this run has read only once."""
        inputs: dict[str, Any] = {"the number of reward_funcs": len(self.reward_funcs)}
        if self._row_batches is None:
            dataset = self._rows["train"]
            inputs["the format or transform of train_dataset"] = repr(getattr(dataset, "format", None))
            inputs["chat_template_kwargs"] = repr(self.chat_template_kwargs)
            inputs["trainer.tools"] = len(self.tools)
            if self._tokenizer is not None:
                inputs["the tokenizer's chat_template"] = self._tokenizer.chat_template
        return inputs

    def _prompts_per_step(self) -> int:
        batch = completions_per_step(self.args)
        # The first releases of TRL and Unsloth count the batch in prompts, and today's TRL rejects such a config.
        return int(batch if batch % self.num_generations else batch // self.num_generations)

    def _shuffle_seed(self) -> int | None:
        return self.args.seed if self.shuffle_dataset else None

    def _write_data(self, folder: Path, tokenizer: Tokenizer) -> RunPlan:
        args, size, dataset = self.args, self._prompts_per_step(), self._training_rows()
        if size == completions_per_step(args):
            notify(
                f"the batch size {size} isn't a multiple of num_generations={self.num_generations}, so it is taken as "
                "the number of prompts per step"
            )
        steps_per_epoch = max(args.max_steps // self.num_iterations if is_stream(dataset) else len(dataset) // size, 1)
        schedule = Schedule.of(args, size, steps_per_epoch, self.num_iterations)
        keys = {**self._method_keys(), "data.source": folder / "train.jsonl"}
        self._row_batches, batches = None, []
        if self._has_episodes or is_dynamic(dataset):
            self._row_batches = RowBatches(dataset, size, self._shuffle_seed())
            self._rows["train"] = self._row_batches.rows(1)
        else:
            self._rows["train"] = read_rows(dataset, "train_dataset")
            batches = list(itertools.islice(prompt_batches(len(dataset), size, self._shuffle_seed()), schedule.steps))
        episode_tokens = self._episode_tokens() if self._row_batches else None
        keys["data.chat"] = self._write_prompts(folder, "train", tokenizer, episode_tokens)
        evaluates = args.eval_strategy != "no" or args.eval_on_start
        self._held_out = self.eval_dataset if evaluates and not isinstance(self.eval_dataset, dict) else None
        if self._held_out is not None:
            keys.update(self._write_held_out(folder, tokenizer, self._held_out, episode_tokens))
        self._fixed_inputs = self._inputs_fixed_at_start()
        return RunPlan(schedule, keys, batches, episode_tokens, list(map(code_digest, self.reward_funcs)))

    def _training_rows(self) -> Any:
        dataset = self.train_dataset
        if dataset is None and self._environment_pool is not None and not self._environment_pool.are_named:
            if self.args.max_steps <= 0:
                raise ValueError("there is no train_dataset, so max_steps is required")
            # The environment supplies the whole prompt.
            dataset = [{"prompt": [{"role": "user", "content": ""}]}] * self._prompts_per_step()
        check_dataset(dataset, "train_dataset")
        if is_stream(dataset) and self.args.max_steps <= 0:
            raise ValueError("train_dataset has no length, so max_steps is required")
        if not is_stream(dataset) and len(dataset) == 0:
            raise ValueError("train_dataset has no rows")
        return dataset

    def _episode_tokens(self) -> int:
        own = _toml.flatten_sections(self.args.tina or {}).get(EPISODE_TOKENS_KEY)
        return int(own or (self.max_prompt_length or _DEFAULT_PROMPT_TOKENS) + (self.max_completion_length or 0))

    def _method_keys(self) -> Keys:
        # The script may have changed all of these since the constructor.
        generation_batch_size(self.args)
        check_functions(self.reward_funcs)
        self._enable_tools()
        if model := self.policy.loaded:
            if not self.use_vllm:
                model.check_generation_config(warn=True)
            tokenizer = self.processing_class
            self._refuse_added_tokens(set(tokenizer.get_added_vocab().values()) - {tokenizer.pad_token_id})
        self.reward_func_names = function_names(self.reward_funcs)
        rewards = [
            {"kind": "caller", "name": name, "weight": weight, "unscored": "omit"}
            for name, weight in zip(self.reward_func_names, self._weights(), strict=True)
        ]
        # The default is the initial adapter. It is left unset, so that a resumed run keeps its own.
        reference = None if self._has_reference_adapter or self.beta == 0 else "base"
        return {**self._algorithm_keys(), "algorithm.kl_reference": reference, "reward": rewards}

    def _write_held_out(self, folder: Path, tokenizer: Tokenizer, dataset: Any, episode_tokens: int | None) -> Keys:
        self._rows["eval"] = read_rows(dataset, "eval_dataset")
        return {
            "data.chat": self._write_prompts(folder, "eval", tokenizer, episode_tokens),
            "data.held_out_source": folder / "eval.jsonl",
            "data.held_out": len(self._rows["eval"]),
            "eval.samples": self.num_generations_eval,
            "eval.temperature": self._algorithm_keys()["sampling.temperature"],
        }

    def _write_prompts(self, folder: Path, mode: str, tokenizer: Tokenizer, episode_tokens: int | None) -> bool:
        """Returns whether the prompts are conversations, as messages or with the chat template already applied."""
        rows, name = self._rows[mode], f"{mode}_dataset"
        check_row(rows[0], name)
        is_conversational = not isinstance(rows[0].get("prompt"), str)
        self._is_conversational |= is_conversational
        if episode_tokens is not None:
            write_rows(folder / f"{mode}.jsonl", [_PLACEHOLDER_ROW] * len(rows))
            if is_conversational:
                return True
            rows = rows[:1]
        prompts = encode_rows(rows, name, lambda row: self._prompt_encoder.encode(tokenizer, _prompt_of(row)))
        if episode_tokens is None:
            write_rows(folder / f"{mode}.jsonl", ({"input_ids": prompt} for prompt in prompts))
        is_templated = tokenizer.has_chat_template and not set(tokenizer.stop_token_ids).isdisjoint(prompts[0])
        return is_conversational or is_templated

    def _evaluate(self, dataset: Any) -> dict[str, Any]:
        if self._loop is not None and dataset is self._held_out:
            event = self._loop.run.evaluate()
        else:
            event = self._evaluate_in_new_run(dataset)
        return metrics.completion_metrics(
            event["completions"], self.reward_func_names, self._weights(), self.num_generations_eval
        )

    def _evaluate_in_new_run(self, dataset: Any) -> Event:
        """Evaluates the current model as the initial policy of a run that never trains."""

        def write_data(folder: Path, tokenizer: Tokenizer) -> RunPlan:
            episode_tokens = self._episode_tokens() if self._has_episodes else None
            keys = {**self._method_keys(), **self._write_held_out(folder, tokenizer, dataset, episode_tokens)}
            keys |= {"data.source": folder / "eval.jsonl", "cluster.dashboard_port": 0, "algorithm.max_staleness": 0}
            return RunPlan(Schedule(1, 1, 1), keys, episode_tokens=episode_tokens)

        rows = dict(self._rows)
        with tempfile.TemporaryDirectory(dir=self.args.output_dir, prefix="_evaluation-") as folder:
            run, _, _ = self._start_run(Path(folder).resolve(), write_data, resume=False)
            try:
                return run.evaluate()
            finally:
                run.stop()
                self._rows = rows

    def _score(self, event: Event) -> Scores:
        mode = "eval" if event["evaluation"] else "train"
        episodes = []
        for number, sampled in enumerate(event["completions"]):
            # Each completion gets its own copy of the row, because reward functions may change their arguments.
            row = copy.deepcopy(self._rows[mode][int(sampled["example"])])
            episode = Episode(number, row, row["prompt"], completion_ids=sampled["token_ids"])
            if responses.has_parser(self._tokenizer):
                with self._open_tokenizer() as tokenizer:
                    episode.prompt_ids = self._prompt_encoder.encode(tokenizer, episode.prompt)
            set_completion(episode, sampled["completion"], self._tokenizer)
            episodes.append(episode)
        return self._score_in_parts(mode, event["step"], self._parts(mode, episodes))

    def _play(self, rollout: Rollout) -> EpisodeResults:
        if rollout.is_evaluation or self._row_batches is None:
            mode, rows, group_size = "eval", self._rows["eval"], self.num_generations_eval
        else:
            mode, rows, group_size = "train", self._row_batches.rows(rollout.step), self.num_generations
        copies = (copy.deepcopy(row) for row in rows for _ in range(group_size))
        episodes = [Episode(number, row, None) for number, row in enumerate(copies)]
        # Each part is scored before the next one is played, because they use the same environments.
        played = (self._play_part(rollout, part) for part in self._parts(mode, episodes))
        scores = self._score_in_parts(mode, rollout.step, played)
        if any(episode.tools for episode in episodes):
            calls = sum(episode.tool_calls for episode in episodes)
            self._log_metric(mode, "tools/call_frequency", calls / len(episodes))
            self._log_metric(mode, "tools/failure_frequency", sum(one.tool_failures for one in episodes) / (calls or 1))
        return EpisodeResults([episode.is_truncated for episode in episodes], scores)

    def _parts(self, mode: str, episodes: list[Episode]) -> list[Sequence[Episode]]:
        """Divides a step or evaluation into the batches that reward functions get at a time."""
        size = generation_batch_size(self.args) if mode == "train" else None
        if mode == "eval" and self._environment_pool is not None:
            size = max(self.args.per_device_eval_batch_size // self.num_generations_eval, 1) * self.num_generations_eval
        return chunks(episodes, size or len(episodes))

    def _play_part(self, rollout: Rollout, episodes: Sequence[Episode]) -> Sequence[Episode]:
        pool = self._environment_pool
        self.environments = pool.assign([episode.row for episode in episodes]) if pool else None
        with self._open_tokenizer() as tokenizer:
            for at, episode in enumerate(episodes):
                if pool and self.environments:
                    episode.prompt = pool.reset(self.environments[at], episode.row)
                    episode.tools = [*self.tools, *methods_of(self.environments[at])]
                else:
                    episode.prompt, episode.tools = _prompt_of(episode.row), self.tools
                episode.prompt_ids = self._prompt_encoder.encode(tokenizer, episode.prompt, episode.tools)
            rules = EpisodeRules(
                tokenizer=self._tokenizer,
                chat_template_kwargs=self.chat_template_kwargs or {},
                stop_token_ids=self._stop_token_ids(tokenizer),
                max_tool_iterations=self.max_tool_calling_iterations,
                is_limit_per_turn=self._IS_LIMIT_PER_TURN,
            )
        EpisodePlayer(rollout, rules).play(list(episodes))
        return episodes

    def _score_in_parts(self, mode: str, step: int, parts: Iterable[Sequence[Episode]]) -> Scores:
        columns: list[list[float | None]] = [[] for _ in self.reward_funcs]
        extra_columns: dict[str, list[Any]] = {}
        table: list[dict[str, Any]] = []
        for episodes in parts:
            for column, values in zip(columns, self._call_rewards(mode, episodes, extra_columns), strict=True):
                column += values
            if self.log_completions:
                table += [{"prompt": _as_text(one.prompt), "completion": _as_text(one.completion)} for one in episodes]
        if mode == "train":
            for name, values in (*zip(self.reward_func_names, columns, strict=True), *extra_columns.items()):
                for at, row in enumerate(table):
                    row[name] = values[at] if at < len(values) else None
            self._tables[step] = table
        return Scores(columns, [self._total_reward(rewards) for rewards in zip(*columns, strict=True)])

    def _call_rewards(
        self, mode: str, episodes: Sequence[Episode], extra_columns: dict[str, list[Any]]
    ) -> list[list[float | None]]:
        columns = [name for name in episodes[0].row if name not in ("prompt", "completion", "completion_ids")]
        arguments = {
            **{name: [episode.row.get(name) for episode in episodes] for name in columns},
            "prompts": [episode.prompt for episode in episodes],
            "completions": [episode.completion for episode in episodes],
            "completion_ids": [episode.completion_ids for episode in episodes],
            "trainer_state": self.state,
            "log_extra": lambda column, values: extra_columns.setdefault(column, []).extend(values),
            "log_metric": functools.partial(self._log_metric, mode),
        }
        if self.environments is not None:
            arguments["environments"] = self.environments
        return call_functions(self.reward_funcs, arguments)

    def _log_metric(self, mode: str, name: str, value: float) -> None:
        self._metrics[mode][name].append(float(value))


def _prompt_of(row: Row) -> Any:
    if "prompt" not in row:
        raise ValueError(f"the row has no column 'prompt', only {list(row)}")
    return row["prompt"]


def _as_text(value: Any) -> str:
    """Shows a text or a single plain message as it is, and a conversation as JSON."""
    if isinstance(value, list) and len(value) == 1 and value[0].keys() == {"role", "content"}:
        value = value[0]["content"]
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
