"""The arguments of the trainers, with TRL's names and defaults.

Each class lists three kinds of field. Supported ones are translated by `_translate`. Those without an effect select
how PyTorch or vLLM would compute the same result. Unsupported ones are refused unless they keep their default.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import json
import logging
import math
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

from tina_rl._binary import UnsupportedError
from tina_rl._device import default_device
from tina_rl._optional import is_installed
from tina_rl._single_process import SingleProcess

Config = TypeVar("Config", bound="TrainingArguments")
# `HfArgumentParser` calls a field's type on the flag's text, so a field that takes any object must also name `str`.
ObjectOrText = Any | str | None
if TYPE_CHECKING:
    JsonDict = dict[str, Any] | None
else:
    # On a command line a dict is JSON text, which `__post_init__` parses before any other code reads it.
    JsonDict = dict[str, Any] | str | None
# This metadata lets `HfArgumentParser` accept the flag without a value.
_SWITCH = {"nargs": "?", "const": True}
# A field's metadata can't hold this mark, because `HfArgumentParser` passes metadata on to argparse.
_UNSUPPORTED = {
    "delta",
    "entropy_coef",
    "group_by_length",
    "ignore_data_skip",
    "label_smoothing_factor",
    "log_completions_hub_repo",
    "neftune_noise_alpha",
    "off_policy_mask_threshold",
    "optim_args",
    "optim_target_modules",
    "repetition_penalty",
    "router_aux_loss_coef",
    "sync_ref_model",
    "top_entropy_quantile",
    "use_adaptive_entropy",
}


@dataclass
class TrainingArguments:
    """The arguments that all trainers share, as in `transformers.TrainingArguments`."""

    output_dir: str = "trainer_output"
    # These are Tina's own config keys, such as {"rollout.workers": [{"device": "cuda:0"}, {"device": "cuda:1"}]}.
    tina: JsonDict = None

    per_device_train_batch_size: int = 8
    gradient_accumulation_steps: int = 1
    num_train_epochs: float = 3.0
    max_steps: int = -1
    learning_rate: float = 5e-5
    lr_scheduler_type: str = "linear"
    lr_scheduler_kwargs: JsonDict = None
    warmup_steps: float = 0
    warmup_ratio: float | None = None
    optim: str = "adamw_torch"
    weight_decay: float = 0.0
    adam_beta1: float = 0.9
    adam_beta2: float = 0.999
    adam_epsilon: float = 1e-8
    max_grad_norm: float | None = 1.0
    seed: int = 42
    data_seed: int | None = None
    bf16: bool | None = field(default=None, metadata=_SWITCH)
    fp16: bool = False
    use_cpu: bool = False
    no_cuda: bool = False
    model_init_kwargs: JsonDict = field(default=None, repr=False)
    trust_remote_code: bool = False
    train_sampling_strategy: str = "random"
    dataloader_drop_last: bool = False

    logging_strategy: str = "steps"
    logging_steps: float = 10
    logging_first_step: bool = False
    logging_dir: str | None = None
    log_level: str = "passive"
    disable_tqdm: bool | None = None
    report_to: list[str] | str | None = "none"
    run_name: str | None = None
    project: str = "huggingface"
    trackio_space_id: str | None = None

    per_device_eval_batch_size: int = 8
    eval_strategy: str = "no"
    evaluation_strategy: str | None = None
    eval_steps: float | None = None
    eval_delay: float = 0
    eval_on_start: bool = False
    load_best_model_at_end: bool = False
    metric_for_best_model: str | None = None
    greater_is_better: bool | None = None

    save_strategy: str = "steps"
    save_steps: float = 500
    save_total_limit: int | None = None
    resume_from_checkpoint: str | None = None
    push_to_hub: bool = False
    hub_token: str | None = field(default=None, repr=False)
    hub_model_id: str | None = None
    hub_private_repo: bool | None = None
    hub_revision: str | None = None
    hub_strategy: str = "every_save"

    # The remaining fields up to the unsupported ones have no effect.
    accelerator_config: ObjectOrText = None
    activation_checkpointing: bool | None = field(default=None, metadata=_SWITCH)
    activation_checkpointing_kwargs: JsonDict = None
    auto_find_batch_size: bool = False
    average_tokens_across_devices: bool = True
    batch_eval_metrics: bool = False
    bf16_full_eval: bool = False
    dataloader_in_order: bool = True
    dataloader_multiprocessing_context: str | None = None
    dataloader_num_workers: int = 0
    dataloader_persistent_workers: bool = False
    dataloader_pin_memory: bool = True
    dataloader_prefetch_factor: int | None = None
    ddp_backend: str | None = None
    ddp_broadcast_buffers: bool | None = None
    ddp_bucket_cap_mb: int | None = None
    ddp_find_unused_parameters: bool | None = None
    ddp_static_graph: bool | None = None
    ddp_timeout: int = 1800
    debug: ObjectOrText = field(default="", metadata={"nargs": "+"})
    deepspeed: ObjectOrText = None
    do_eval: bool = False
    do_predict: bool = False
    do_train: bool = False
    enable_jit_checkpoint: bool = False
    eval_accumulation_steps: int | None = None
    eval_do_concat_batches: bool = True
    eval_use_gather_object: bool = False
    fp16_full_eval: bool = False
    fsdp: ObjectOrText = field(default=None, metadata=_SWITCH)
    fsdp_config: ObjectOrText = None
    full_determinism: bool = False
    gradient_checkpointing: bool | None = field(default=None, metadata=_SWITCH)
    gradient_checkpointing_kwargs: JsonDict = None
    half_precision_backend: str = "auto"
    hub_always_push: bool = False
    include_for_metrics: list[str] | None = None
    include_num_input_tokens_seen: ObjectOrText = field(default="no", metadata=_SWITCH)
    include_tokens_per_second: bool = False
    label_names: list[str] | None = None
    length_column_name: str = "length"
    liger_kernel_config: JsonDict = None
    local_rank: int = -1
    log_level_replica: str = "warning"
    log_on_each_node: bool = True
    logging_nan_inf_filter: bool = True
    overwrite_output_dir: bool = False
    pad_to_multiple_of: int | None = None
    parallelism_config: ObjectOrText = None
    prediction_loss_only: bool = False
    remove_unused_columns: bool | None = False
    restore_callback_states_from_checkpoint: bool = False
    save_on_each_node: bool = False
    save_only_model: bool = False
    save_safetensors: bool = True
    skip_memory_metrics: bool = True
    tf32: bool | None = None
    torch_compile: bool = False
    torch_compile_backend: str | None = None
    torch_compile_mode: str | None = None
    torch_empty_cache_steps: int | None = None
    trackio_bucket_id: str | None = None
    trackio_static_space_id: ObjectOrText = None
    use_cache: bool = False
    use_liger_kernel: bool = False
    use_mps_device: bool = False

    # These fields are unsupported.
    group_by_length: bool = False
    ignore_data_skip: bool = False
    label_smoothing_factor: float = 0.0
    neftune_noise_alpha: float | None = None
    optim_args: str | None = None
    optim_target_modules: ObjectOrText = None
    router_aux_loss_coef: float | None = None

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if isinstance(value, enum.Enum):
                setattr(self, name, value.value)
            elif isinstance(value, str) and name in _JSON_FIELDS:
                setattr(self, name, _parse_json_dict(name, value))
        self.output_dir = os.path.expanduser(self.output_dir or "trainer_output")
        self.eval_strategy = self.evaluation_strategy or self.eval_strategy or "no"
        if self.eval_strategy != "no":
            self.do_eval = True
        if self.eval_strategy == "steps" and not self.eval_steps:
            self.eval_steps = self.logging_steps
        if self.bf16 is None:
            self.bf16 = not self.fp16
        if self.load_best_model_at_end and self.metric_for_best_model is None:
            self.metric_for_best_model = "loss"
        if self.greater_is_better is None and self.metric_for_best_model is not None:
            self.greater_is_better = not self.metric_for_best_model.endswith("loss")
        self.report_to = tracker_names(self.report_to)
        refuse_unsupported(self)

    # Scripts read these to learn which of several processes they are. With Tina there is only one.
    @property
    def world_size(self) -> int:
        return 1

    @property
    def process_index(self) -> int:
        return 0

    @property
    def local_process_index(self) -> int:
        return 0

    @property
    def should_log(self) -> bool:
        return True

    @property
    def should_save(self) -> bool:
        return True

    @property
    def distributed_state(self) -> SingleProcess:
        return SingleProcess(self.device)

    @contextlib.contextmanager
    def main_process_first(self, local: bool = True, desc: str = "") -> Iterator[None]:
        yield

    @property
    def device(self) -> str:
        return "cpu" if self.use_cpu or self.no_cuda else default_device()

    @property
    def n_gpu(self) -> int:
        return int(self.device != "cpu")

    @property
    def train_batch_size(self) -> int:
        return self.per_device_train_batch_size

    @property
    def eval_batch_size(self) -> int:
        return self.per_device_eval_batch_size

    def get_process_log_level(self) -> int:
        return logging.WARNING if self.log_level == "passive" else int(getattr(logging, self.log_level.upper()))

    def get_warmup_steps(self, num_training_steps: int) -> int:
        if self.warmup_steps >= 1:
            return int(self.warmup_steps)
        return math.ceil(num_training_steps * (self.warmup_steps or self.warmup_ratio or 0))

    def to_dict(self) -> dict[str, Any]:
        """Returns the arguments as JSON values for trackers, without the Hub's token, directories and the texts in `tina`."""
        values = {item.name: getattr(self, item.name) for item in dataclasses.fields(self)}
        values["hub_token"] = "<HUB_TOKEN>"
        for name in ("output_dir", "logging_dir"):
            values[name] = values[name] and os.path.basename(os.path.normpath(values[name]))
        values["tina"] = _without_texts(values["tina"])
        if "token" in (self.model_init_kwargs or {}):
            values["model_init_kwargs"] = {**values["model_init_kwargs"], "token": "<TOKEN>"}
        return dict(json.loads(json.dumps(values, default=str)))

    def to_sanitized_dict(self) -> dict[str, Any]:
        """Returns the arguments as numbers and texts, which TensorBoard's table of hyperparameters needs."""
        values = {**self.to_dict(), "train_batch_size": self.train_batch_size, "eval_batch_size": self.eval_batch_size}
        return {name: value if isinstance(value, int | float | str) else str(value) for name, value in values.items()}

    def to_json_string(self) -> str:
        return json.dumps(self.to_dict(), indent=2)


class Derived(int):
    """A value that was computed from other arguments. It is computed again if the script changes those."""


@dataclass
class RolloutArguments(TrainingArguments):
    """The arguments that the trainers for reinforcement learning share."""

    learning_rate: float = 1e-6
    num_generations: int = 8
    num_generations_eval: int | None = None
    generation_batch_size: int | None = None
    steps_per_generation: int | None = None
    max_prompt_length: int | None = None
    max_completion_length: int | None = 512
    shuffle_dataset: bool = True
    chat_template_kwargs: JsonDict = None
    disable_dropout: bool = False
    max_tool_calling_iterations: int | None = None

    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int | None = 0
    min_p: float | None = None
    generation_kwargs: JsonDict = None
    vllm_structured_outputs_regex: str | None = None
    vllm_guided_decoding_regex: str | None = None
    # This is Unsloth's argument.
    vllm_sampling_params: ObjectOrText = None

    beta: float = 0.0
    num_iterations: int = 1
    epsilon: float = 0.2
    epsilon_high: float | None = None
    reward_weights: list[float] | None = None
    mask_truncated_completions: bool = False

    log_completions: bool = False
    num_completions_to_print: int | None = None
    log_unique_prompts: bool = False

    # The remaining fields up to the unsupported ones have no effect. Some only tune an unsupported feature. The
    # corrections for vLLM aren't needed, because Tina samples and trains with the same forward pass.
    cache_implementation: str | None = None
    cast_lm_head_to_fp32: bool = False
    ds3_gather_for_generation: bool = True
    log_multimodal: bool = True
    ref_model_mixup_alpha: float = 0.6
    ref_model_sync_steps: int = 512
    transformers_continuous_batching_config: JsonDict = None
    unsloth_num_chunks: int = -1
    use_liger_loss: bool | None = None
    use_transformers_continuous_batching: bool = False
    use_transformers_paged: bool = False
    use_vllm: bool = False
    vllm_device: str | None = None
    vllm_dtype: str | None = None
    vllm_enable_prefix_caching: bool | None = None
    vllm_enable_sleep_mode: bool = False
    vllm_gpu_memory_utilization: float = 0.3
    vllm_group_port: int = 51216
    vllm_importance_sampling_cap: float | None = None
    vllm_importance_sampling_clip_max: float | None = 3.0
    vllm_importance_sampling_clip_min: float | None = None
    vllm_importance_sampling_correction: bool = True
    vllm_importance_sampling_mode: str = "sequence_mask"
    vllm_max_model_len: int | None = None
    vllm_max_model_length: int | None = None
    vllm_mode: str = "colocate"
    vllm_model_impl: str = "vllm"
    vllm_server_base_url: str | None = None
    vllm_server_host: str = "0.0.0.0"
    vllm_server_port: int = 8000
    vllm_server_timeout: float = 240.0
    vllm_tensor_parallel_size: int = 1
    wandb_log_unique_prompts: bool | None = None

    # These fields are unsupported.
    log_completions_hub_repo: str | None = None
    repetition_penalty: float = 1.0
    sync_ref_model: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        size, steps = (given(value) for value in (self.generation_batch_size, self.steps_per_generation))
        if size is None:
            micro_batches = steps or self.gradient_accumulation_steps
            self.generation_batch_size = Derived(self.per_device_train_batch_size * micro_batches)
        if steps is None:
            micro_batches = size // self.per_device_train_batch_size if size else self.gradient_accumulation_steps
            self.steps_per_generation = Derived(micro_batches)


@dataclass
class GRPOConfig(RolloutArguments):
    loss_type: str = "dapo"
    use_bias_correction_kl: bool = True
    importance_sampling_level: str = "token"
    multi_objective_aggregation: str = "sum_then_normalize"
    scale_rewards: str = "group"

    # These fields only tune an unsupported feature.
    entropy_coef_delta: float = 0.005
    entropy_coef_max: float = 1.0
    entropy_coef_min: float = 0.0
    entropy_target: float = 0.2
    sapo_temperature_neg: float = 1.05
    sapo_temperature_pos: float = 1.0
    vespo_k_neg: float = 3.0
    vespo_k_pos: float = 2.0
    vespo_lambda_neg: float = 2.0
    vespo_lambda_pos: float = 3.0

    # These fields are unsupported.
    delta: float | None = None
    entropy_coef: float = 0.0
    off_policy_mask_threshold: float | None = None
    top_entropy_quantile: float = 1.0
    use_adaptive_entropy: bool = False


@dataclass
class RLOOConfig(RolloutArguments):
    num_generations: int = 2
    beta: float = 0.05
    normalize_advantages: bool = False
    reward_clip_range: list[float] | None = None


@dataclass
class AsyncGRPOConfig(RolloutArguments):
    logging_steps: float = 1
    lr_scheduler_type: str = "constant"
    max_completion_length: int | None = 2048
    dtype: str = "float32"
    max_staleness: int = 4
    score_centering: bool = True
    vllm_importance_sampling_clip_max: float | None = 5.0

    # The remaining fields have no effect. Tina's workers get every new adapter, and its batches have no token budget.
    ignore_data_skip: bool = True
    max_concurrent_rollouts: int = 512
    num_sampler_logprobs: int = 8
    rollout_worker_timeout: float = 300.0
    token_budget: int | None = None
    vllm_importance_sampling_clip_min: float | None = 0.5
    weight_sync_steps: int = 1


@dataclass
class SFTConfig(TrainingArguments):
    learning_rate: float = 2e-5
    chat_template_path: str | None = None
    dataset_text_field: str = "text"
    eos_token: str | None = None
    max_length: int | None = 1024
    max_seq_length: int | None = None
    truncation_mode: str = "keep_start"
    shuffle_dataset: bool = False
    packing: bool = False
    packing_strategy: str = "bfd"
    eval_packing: bool | None = None
    completion_only_loss: bool | None = None
    assistant_only_loss: bool = False
    loss_type: str = "nll"
    dataset_kwargs: JsonDict = None
    remove_unused_columns: bool | None = True

    # The remaining fields have no effect.
    activation_offloading: bool = False
    dataset_batch_size: int | None = None
    dataset_num_proc: int | None = None
    pad_token: str | None = None
    padding_free: bool = False
    use_liger: bool | None = None


def given(value: int | None) -> int | None:
    """Returns the value if the script has set it."""
    return None if isinstance(value, Derived) else value


def tracker_names(report_to: list[str] | str | None) -> list[str]:
    names = [report_to] if isinstance(report_to, str) else list(report_to or [])
    if names == ["all"]:
        return [name for name in ("tensorboard", "trackio", "wandb") if is_installed(name)]
    return [name for name in names if name != "none"]


def refuse_unsupported(args: TrainingArguments) -> None:
    refused = []
    for item in dataclasses.fields(args):
        value = getattr(args, item.name)
        # A coefficient of 0 turns its feature off, whether or not that is the default.
        is_off = value in (None, item.default) or (item.name.endswith("_coef") and value == 0)
        if item.name in _UNSUPPORTED and not is_off:
            refused.append(f"{item.name}={value!r}")
    if refused:
        raise UnsupportedError(f"Tina doesn't support {', '.join(refused)}; remove it to train without it")


# `HfArgumentParser` overwrites the types of the fields, so these names are collected before it can run.
_JSON_FIELDS = {
    item.name for kind in (GRPOConfig, SFTConfig) for item in dataclasses.fields(kind) if item.type == "JsonDict"
}


def _without_texts(value: Any) -> Any:
    """Tina's own keys may hold URLs, commands and a reward's API key, so only their numbers are shown."""
    if isinstance(value, dict):
        return {name: _without_texts(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_texts(item) for item in value]
    return value if value is None or isinstance(value, int | float) else "(omitted)"


def _parse_json_dict(name: str, text: str) -> dict[str, Any]:
    with contextlib.suppress(json.JSONDecodeError):
        if isinstance(parsed := json.loads(text), dict):
            return parsed
    raise ValueError(f'{name} must be a dict or a JSON object, such as {{"key": 1}}, not {text!r}')


def convert_arguments(args: Any, config_class: type[Config]) -> Config:
    """Accepts the config objects of TRL and `transformers` too, by copying their fields."""
    if isinstance(args, config_class):
        return args
    known = {item.name for item in dataclasses.fields(config_class)}
    values = {}
    for item in dataclasses.fields(args):
        if not item.init:
            continue
        value = getattr(args, item.name)
        if item.name in known:
            values[item.name] = value
        elif value != item.default and type(args).__module__.startswith(("trl.", "transformers.", "tina_rl.")):
            raise UnsupportedError(f"{config_class.__name__} has no argument {item.name}, but it is set to {value!r}")
    return config_class(**values)
