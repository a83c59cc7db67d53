"""Callbacks and the state that they see, as in `transformers`. Its own callback classes work too."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tina_rl._binary import UnsupportedError


@dataclass
class TrainerState:
    epoch: float = 0
    global_step: int = 0
    max_steps: int = 0
    logging_steps: int = 500
    eval_steps: int = 500
    save_steps: int = 500
    train_batch_size: int | None = None
    num_train_epochs: int = 0
    num_input_tokens_seen: int = 0
    total_flos: float = 0
    log_history: list[dict[str, Any]] = field(default_factory=list)
    best_metric: float | None = None
    best_global_step: int | None = None
    best_model_checkpoint: str | None = None
    is_local_process_zero: bool = True
    is_world_process_zero: bool = True
    is_hyper_param_search: bool = False
    trial_name: str | None = None
    trial_params: dict[str, Any] | None = None

    def save_to_json(self, json_path: str | Path) -> None:
        # Callbacks may have logged NumPy's or PyTorch's numbers.
        text = json.dumps(dataclasses.asdict(self), indent=2, sort_keys=True, default=str)
        Path(json_path).write_text(text + "\n", encoding="utf-8")

    @classmethod
    def load_from_json(cls, json_path: str | Path) -> TrainerState:
        return cls(**json.loads(Path(json_path).read_text(encoding="utf-8")))


@dataclass
class TrainerControl:
    should_training_stop: bool = False
    should_epoch_stop: bool = False
    should_save: bool = False
    should_evaluate: bool = False
    should_log: bool = False


class TrainerCallback:
    """The base class for scripts without `transformers`.

    A callback may define `on_init_end`, `on_train_begin`, `on_epoch_begin`, `on_step_begin`, `on_step_end`,
    `on_epoch_end`, `on_log`, `on_evaluate`, `on_save` and `on_train_end`. Each takes `args`, `state`, `control` and
    keyword arguments.
    """


class RichProgressCallback(TrainerCallback):
    """In TRL this replaces the progress bar. Here the usual bar stays."""


# These events happen inside an optimizer step, which runs in Tina's learner process.
_UNSUPPORTED_EVENTS = ("on_pre_optimizer_step", "on_optimizer_step", "on_substep_end")


class CallbackHandler:
    """This is `trainer.callback_handler`, whose list of callbacks scripts may edit."""

    def __init__(self, trackers: list[Any]) -> None:
        self.callbacks = list(trackers)
        self._trackers = trackers

    @property
    def callback_list(self) -> str:
        return "\n".join(type(callback).__name__ for callback in self.callbacks)

    @property
    def has_script_callbacks(self) -> bool:
        return any(callback not in self._trackers for callback in self.callbacks)

    def add_callback(self, callback: Any) -> None:
        callback = callback() if isinstance(callback, type) else callback
        _check_events(callback)
        self.callbacks.append(callback)

    def pop_callback(self, callback: Any) -> Any:
        for known in self.callbacks:
            if known is callback or (isinstance(callback, type) and isinstance(known, callback)):
                self.callbacks.remove(known)
                return known
        return None

    def remove_callback(self, callback: Any) -> None:
        self.pop_callback(callback)

    def check_events(self) -> None:
        for callback in self.callbacks:
            _check_events(callback)


def _check_events(callback: Any) -> None:
    """Refuses methods that the callback's own classes define, and that are never called."""
    own_classes = [kind for kind in type(callback).__mro__ if not kind.__module__.startswith("transformers.")]
    for event in _UNSUPPORTED_EVENTS:
        if any(event in vars(kind) for kind in own_classes):
            raise UnsupportedError(
                f"Tina never calls {type(callback).__name__}.{event}, because gradients exist only in its learner "
                "process; use on_step_end"
            )
