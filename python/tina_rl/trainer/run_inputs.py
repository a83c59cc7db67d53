"""Writes the files from which the binary starts a run, into the run's folder `inputs`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tina_rl import _toml
from tina_rl._binary import UnsupportedError
from tina_rl._device import training_device
from tina_rl._output import notify
from tina_rl._policy import ModelFiles
from tina_rl._translate import Keys, Schedule
from tina_rl.config import TrainingArguments, tracker_names

# The trainers apply this key themselves, because their runs have no environment program.
EPISODE_TOKENS_KEY = "environment.max_tokens"

# The trainer relies on these keys to find the run, its rows and its steps.
_RESERVED_KEYS = {
    "run.name",
    "run.dir",
    "run.steps",
    "model.source",
    "lora.init_from",
    "data.source",
    "data.sources",
    "data.held_out",
    "data.held_out_source",
    "data.epochs",
    "data.tokenized",
    "algorithm.prompts_per_step",
    "algorithm.completions_per_prompt",
    "algorithm.iterations",
}
# A run whose rows the binary orders keeps its stored values of these keys.
_KEYS_KEPT_WITHOUT_BATCHES = ("run.seed", "algorithm.prompts_per_step", "sampling.stop_token_ids")


@dataclass(frozen=True)
class RunPlan:
    """What a training method contributes to a run."""

    schedule: Schedule
    keys: Keys
    # These are the row numbers of each step. There are none if the script writes the prompts.
    batches: Sequence[Sequence[int]] = ()
    # If this is set, the script writes the prompts, and a conversation has at most this many tokens.
    episode_tokens: int | None = None
    # With these, a resumed run notices an edited reward function.
    reward_digests: Sequence[str] = ()


class RunInputs:
    def __init__(self, folder: Path, args: TrainingArguments, *, is_resumed: bool) -> None:
        self._folder = folder
        self._args = args
        self._config = folder / "config.toml"
        self._batches = folder / "batches.json"
        self._is_resumed = is_resumed
        self._has_order_of_binary = is_resumed and not self._batches.exists()

    def write_config(self, method_keys: Keys, files: ModelFiles, chat_template: str | None) -> Path:
        run_dir = self._folder.parent
        keys = {
            "run.name": run_dir.name,
            "run.dir": run_dir.parent,
            "model.source": files.source,
            "lora.init_from": files.initial_adapter,
            **method_keys,
            **device_keys(self._args, files, method_keys["model.dtype"]),
        }
        if self._is_resumed and self._config.exists():
            keys.update(self._keys_for_stored_dtype(keys))
        if getattr(self._args, "disable_dropout", False):
            keys["lora.dropout"] = 0.0
        # With the template in the run's config, `tina serve` and `tina export` prompt the model as the script does.
        if keys["data.chat"] and chat_template:
            keys["data.chat_template"] = self._folder / "chat_template.jinja"
            keys["data.chat_template"].write_text(chat_template, encoding="utf-8")
        if self._has_order_of_binary:
            stored = self._config.read_text(encoding="utf-8")
            keys.update({key: _toml.read_plain_value(stored, key) for key in _KEYS_KEPT_WITHOUT_BATCHES})
        self._config.write_text(_toml.dumps(keys), encoding="utf-8")
        return self._config

    def _keys_for_stored_dtype(self, keys: Keys) -> Keys:
        """A run can't change its dtype, although what `fp16=True` selects depends on the machine."""
        stored = _toml.read_plain_value(self._config.read_text(encoding="utf-8"), "model.dtype")
        if {stored, keys["model.dtype"]} != {"auto", "f16"}:
            return {}
        return {"model.dtype": stored, **({"model.backend": "torch"} if stored == "f16" else {})}

    def write_batches(self, batches: Sequence[Sequence[int]]) -> Path | None:
        """Returns `None` for a run that has to continue in the order that the binary chose."""
        if self._has_order_of_binary:
            return None
        self._batches.write_text(json.dumps(batches, separators=(",", ":")), encoding="utf-8")
        return self._batches


def device_keys(args: TrainingArguments, files: ModelFiles, dtype: str) -> Keys:
    device = training_device(args.device, files.source, **files.hub_variables)
    keys: Keys = {"learner.device": device, "rollout.workers": [{"device": device}], "model.dtype": dtype}
    if dtype == "f16":
        keys["model.dtype"] = _dtype_for_fp16(args, device)
    elif device.startswith("torch:") and dtype not in ("auto", "f32"):
        notify(f"the PyTorch backend chooses the weights' type itself, in place of {dtype}")
        keys["model.dtype"] = "auto"
    return keys


def _dtype_for_fp16(args: TrainingArguments, device: str) -> str:
    # As in TRL, a CPU doesn't compute in fp16.
    if device.endswith("cpu"):
        return "auto"
    keys = _toml.flatten_sections(args.tina or {})
    if device.startswith("torch:"):
        return "f16" if _overrides_allow_fp16(keys) else "auto"
    if "model.dtype" not in keys:
        notify(
            "Tina's own kernels compute in bf16 in place of fp16. For fp16 on PyTorch, pass "
            'tina={"model.backend": "torch", "model.dtype": "f16"}'
        )
    return "auto"


def _overrides_allow_fp16(keys: Keys) -> bool:
    """Returns whether every device that the overrides name is a GPU on which PyTorch computes."""
    devices = [value for key, value in keys.items() if key.endswith(".device")]
    devices += keys.get("learner.rank_devices") or []
    devices += [worker.get("device", "cpu") for worker in keys.get("rollout.workers") or []]
    if any(str(device).endswith("cpu") for device in devices):
        return False
    return keys.get("model.backend") == "torch" or all(str(device).startswith("torch:") for device in devices)


def overrides(args: TrainingArguments) -> Keys:
    """Returns the keys of the argument `tina`."""
    keys = _toml.flatten_sections(args.tina or {})
    keys.pop(EPISODE_TOKENS_KEY, None)
    for key in keys:
        if key in _RESERVED_KEYS or key.startswith(("reward", "environment")):
            raise UnsupportedError(f"tina={{{key!r}: ...}} can't be set, because the trainer's arguments decide it")

    trackers = keys.get("run.trackers")
    if isinstance(trackers, (list, tuple)) and "wandb" in trackers and "wandb" in tracker_names(args.report_to):
        notify("report_to already logs to W&B, so the entry 'wandb' of run.trackers is left out")
        keys["run.trackers"] = [name for name in trackers if name != "wandb"]
    return keys
