"""Sends the logs to experiment trackers (`report_to`), under the names that `transformers` uses."""

from __future__ import annotations

import numbers
import os
import socket
import time
from typing import Any

from tina_rl._optional import required_import
from tina_rl.config import TrainingArguments, tracker_names
from tina_rl.trainer.callbacks import TrainerCallback, TrainerState

# By default, W&B's client uploads this machine's name and paths, the Git remote, and whatever the script prints.
_PRIVATE_WANDB_SETTINGS = {
    "x_disable_meta": True,
    "x_save_requirements": False,
    "disable_git": True,
    "save_code": False,
    "console": "off",
}


def create_trackers(args: TrainingArguments) -> list[Any]:
    trackers = []
    for name in tracker_names(args.report_to):
        if name in _TRACKERS:
            trackers.append(_TRACKERS[name]())
        else:
            integrations = required_import("transformers.integrations", f"report_to={name!r}")
            trackers += [kind() for kind in integrations.get_reporting_integration_callbacks([name])]
    return trackers


def _sectioned(logs: dict[str, Any]) -> dict[str, Any]:
    """Renames `eval_loss` to `eval/loss`, and `loss` to `train/loss`."""
    renamed = {}
    for name, value in logs.items():
        section, _, rest = name.partition("_")
        renamed[f"{section}/{rest}" if section in ("eval", "test") else f"train/{name}"] = value
    return renamed


class WandbTracker(TrainerCallback):
    def __init__(self) -> None:
        self._wandb = required_import("wandb", "report_to='wandb'")

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: Any, **kwargs: Any) -> None:
        # The script may have started its own run.
        if self._wandb.run is None:
            project = os.environ.get("WANDB_PROJECT", args.project)
            self._wandb.init(project=project, name=args.run_name, settings=_PRIVATE_WANDB_SETTINGS)
        self._wandb.config.update(args.to_dict(), allow_val_change=True)
        self._wandb.define_metric("train/global_step")
        self._wandb.define_metric("*", step_metric="train/global_step", step_sync=True)

    def on_log(self, args: TrainingArguments, state: TrainerState, control: Any, logs: Any, **kwargs: Any) -> None:
        if self._wandb.run is None:
            self.on_train_begin(args, state, control)
        self._wandb.log({**_sectioned(logs), "train/global_step": state.global_step})

    def on_completions(self, args: Any, state: Any, control: Any, table: list[dict[str, Any]], **kwargs: Any) -> None:
        rows = [list(row.values()) for row in table]
        self._wandb.log({"completions": self._wandb.Table(columns=list(table[0]), data=rows)})


class TrackioTracker(TrainerCallback):
    def __init__(self) -> None:
        self._trackio = required_import("trackio", "report_to='trackio'")
        self._is_open = False

    def on_log(self, args: TrainingArguments, state: TrainerState, control: Any, logs: Any, **kwargs: Any) -> None:
        if not self._is_open:
            options = {"name": args.run_name, "space_id": args.trackio_space_id, "config": args.to_dict()}
            self._trackio.init(project=args.project, resume="allow", **options)
            self._is_open = True
        self._trackio.log({**_sectioned(logs), "train/global_step": state.global_step})

    def on_completions(self, args: Any, state: Any, control: Any, table: list[dict[str, Any]], **kwargs: Any) -> None:
        rows = [list(row.values()) for row in table]
        self._trackio.log({"completions": self._trackio.Table(columns=list(table[0]), data=rows)})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self._is_open:
            self._trackio.finish()
            self._is_open = False


class TensorBoardTracker(TrainerCallback):
    """Uses TensorBoard's own writer, so that PyTorch isn't needed."""

    def __init__(self) -> None:
        purpose = "report_to='tensorboard'"
        self._writers = required_import("tensorboard.summary.writer.event_file_writer", purpose)
        self._events = required_import("tensorboard.compat.proto.event_pb2", purpose)
        self._writer: Any = None

    def on_log(self, args: TrainingArguments, state: TrainerState, control: Any, logs: Any, **kwargs: Any) -> None:
        if self._writer is None:
            default = os.path.join(args.output_dir, "runs", f"{time.strftime('%b%d_%H-%M-%S')}_{socket.gethostname()}")
            folder = args.logging_dir or os.environ.get("TENSORBOARD_LOGGING_DIR") or default
            self._writer = self._writers.EventFileWriter(str(folder))
        event = self._events.Event(wall_time=time.time(), step=state.global_step)
        for name, value in _sectioned(logs).items():
            if isinstance(value, numbers.Real):
                event.summary.value.add(tag=name, simple_value=float(value))
        self._writer.add_event(event)
        self._writer.flush()

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None


_TRACKERS = {"wandb": WandbTracker, "trackio": TrackioTracker, "tensorboard": TensorBoardTracker}
