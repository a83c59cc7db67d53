"""The training loop. It calls callbacks, logs, evaluates and saves in the order of `transformers.Trainer`."""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tina_rl._binary import LostUpdateError, UnsupportedError
from tina_rl._output import ProgressBar, notify
from tina_rl._policy import ModelFiles
from tina_rl._run import Event, Run
from tina_rl._translate import Schedule
from tina_rl.trainer import checkpoints
from tina_rl.trainer.callbacks import TrainerControl, TrainerState
from tina_rl.trainer.metrics import mean
from tina_rl.trainer.settings import ArgumentWatch

if TYPE_CHECKING:
    from tina_rl.trainer.base import Trainer

_STEPS_WITHOUT_SIGNAL = 20


class TrainingLoop:
    """One call of `train()`."""

    def __init__(self, trainer: Trainer, run: Run, run_dir: Path, files: ModelFiles, schedule: Schedule) -> None:
        self.run = run
        self.files = files
        self._trainer = trainer
        self._args = trainer.args
        self._run_dir = run_dir
        self._schedule = schedule
        self._arguments = ArgumentWatch(trainer.args)
        self._losses: list[float] = []
        self._has_learned = False
        self._steps_without_signal = 0
        # The policy has the adapter of `_adapter_step`, which was the newest one on disk after `_synced_step`.
        self._synced_step = 0
        self._adapter_step = 0
        self._saved_step = 0

    def train(self, earlier: TrainerState | None) -> dict[str, float]:
        """Trains to the end. However it ends, the script's model has the newest saved adapter afterwards."""
        started = time.monotonic()
        try:
            self._has_learned = self.run.step > 0
            self._trainer.state = self._initial_state(earlier or TrainerState())
            self._train_steps()
        except BaseException as error:
            self._stop_early(error)
            raise
        self._stop()
        self.run.check_exit()
        if not self._has_learned:
            notify("warning: no step had both a gradient and a learning rate above 0, so the model has not changed")
        self._load_best()
        seconds = time.monotonic() - started
        updates = len(self._losses) * self._schedule.updates_per_step
        return {
            "train_runtime": round(seconds, 4),
            "train_samples_per_second": round(len(self._losses) * self._schedule.examples_per_step / seconds, 3),
            "train_steps_per_second": round(updates / seconds, 3),
            "total_flos": 0.0,
            "train_loss": mean(self._losses) or 0.0,
        }

    def sync_adapter(self) -> None:
        """Gives the policy, and with it the script's model object, the adapter of the last step, or warns."""
        if self._synced_step == self.run.step:
            return
        self.run.wait_for_adapter()
        if adapter := checkpoints.latest_adapter(self._run_dir):
            self._trainer.policy.set_adapter(adapter.folder, self.files)
            self._adapter_step = self.run.step if adapter.step is None else adapter.step
        self._synced_step = self.run.step

        if self._adapter_step != self.run.step:
            updates = self._schedule.updates_per_step
            notify(
                f"warning: the adapter of step {self.run.step * updates} is not on disk, so that step gets no "
                f"checkpoint, and the model and save_model() have the weights of step {self._adapter_step * updates}. "
                "No step is lost: train(resume_from_checkpoint=True) rebuilds the adapter"
            )

    def _initial_state(self, state: TrainerState) -> TrainerState:
        state.max_steps = self._schedule.steps * self._schedule.updates_per_step
        state.num_train_epochs = math.ceil(self._schedule.steps / self._schedule.steps_per_epoch)
        state.train_batch_size = self._args.per_device_train_batch_size
        for name in ("logging_steps", "eval_steps", "save_steps"):
            interval = getattr(self._args, name) or 0
            # An interval below 1 is a fraction of the run.
            setattr(state, name, math.ceil(interval * state.max_steps if interval < 1 else interval))
        self._record_position(state)
        return state

    def _record_position(self, state: TrainerState) -> None:
        state.global_step = self.run.step * self._schedule.updates_per_step
        state.epoch = self._schedule.epoch_after(self.run.step)

    def _train_steps(self) -> None:
        trainer = self._trainer
        trainer.control = TrainerControl()
        trainer.fire("on_train_begin")
        if self._args.eval_on_start:
            trainer.evaluate()
        progress = ProgressBar(trainer.state.global_step, trainer.state.max_steps, bool(self._args.disable_tqdm))
        try:
            while self.run.step < self._schedule.steps and not trainer.control.should_training_stop:
                trainer.fire("on_epoch_begin")
                if not self._train_epoch(progress):
                    break
                self._set_epoch_flags()
                trainer.fire("on_epoch_end")
                self._log_evaluate_save()
        finally:
            progress.close()

    def _train_epoch(self, progress: ProgressBar) -> bool:
        """Returns false if Tina has ended the run by one of its own limits."""
        trainer = self._trainer
        while True:
            trainer.control = TrainerControl(should_training_stop=trainer.control.should_training_stop)
            trainer.fire("on_step_begin")
            self._arguments.check()
            trainer.check_unchanged()
            event = self.run.train_step()
            if event is None:
                return False
            self._record_step(event)
            progress.show(trainer.state.global_step)
            self._set_step_flags()
            trainer.fire("on_step_end")
            self._log_evaluate_save()
            if trainer.control.should_training_stop or self.run.step % self._schedule.steps_per_epoch == 0:
                return True
            if trainer.control.should_epoch_stop:
                raise UnsupportedError("a callback set should_epoch_stop, but Tina can't skip the rest of an epoch")

    def _record_step(self, event: Event) -> None:
        self._record_position(self._trainer.state)
        self._trainer.record_step(event)
        learner = event["learner"]
        self._losses.append(learner["loss"] or 0.0)
        self._has_learned |= bool(learner["grad_norm"] and learner["lr"])
        self._steps_without_signal = 0 if learner["grad_norm"] else self._steps_without_signal + 1
        if self._steps_without_signal == _STEPS_WITHOUT_SIGNAL:
            notify(
                f"warning: the last {_STEPS_WITHOUT_SIGNAL} steps had no gradient, because all completions of each "
                "prompt got the same reward or were masked"
            )

    def _has_reached(self, interval: int) -> bool:
        """Whether the last step has passed a multiple of `interval`. A step may count as several updates."""
        step = self._trainer.state.global_step
        return interval > 0 and step // interval > (step - self._schedule.updates_per_step) // interval

    def _set_step_flags(self) -> None:
        args, state, control = self._args, self._trainer.state, self._trainer.control
        is_last = self.run.step >= self._schedule.steps or state.global_step >= state.max_steps
        control.should_training_stop |= is_last
        control.should_log |= args.logging_first_step and self.run.step == 1
        control.should_log |= args.logging_strategy == "steps" and self._has_reached(state.logging_steps)
        if args.eval_strategy == "steps" and args.eval_delay <= state.global_step:
            control.should_evaluate |= is_last or self._has_reached(state.eval_steps)
        if args.save_strategy == "steps":
            control.should_save |= is_last or self._has_reached(state.save_steps)

    def _set_epoch_flags(self) -> None:
        args, control = self._args, self._trainer.control
        control.should_log |= args.logging_strategy == "epoch"
        control.should_evaluate |= args.eval_strategy == "epoch" and args.eval_delay <= self._trainer.state.epoch
        control.should_save |= args.save_strategy == "epoch"

    def _log_evaluate_save(self) -> None:
        trainer = self._trainer
        if trainer.control.should_log:
            trainer.log_training_metrics()
        is_best = trainer.control.should_evaluate and self._update_best(trainer.evaluate())
        keeps_best = self._args.save_strategy == "best" or self._args.load_best_model_at_end
        should_save = trainer.control.should_save or (is_best and keeps_best)
        if should_save and self._save_checkpoint():
            trainer.fire("on_save")
            if self._args.push_to_hub and self._args.hub_strategy != "end":
                self._push_in_progress()
        trainer.control.should_log = trainer.control.should_evaluate = trainer.control.should_save = False

    def _update_best(self, metrics: dict[str, Any]) -> bool:
        name, state = self._args.metric_for_best_model, self._trainer.state
        if name is None:
            return False
        key = name if name.startswith("eval_") else f"eval_{name}"
        if key not in metrics:
            raise ValueError(f"metric_for_best_model={name!r} is not one of the evaluation's metrics: {list(metrics)}")
        value, sign = metrics[key], 1 if self._args.greater_is_better else -1
        if value is None or (state.best_metric is not None and sign * value <= sign * state.best_metric):
            return False
        state.best_metric, state.best_global_step = value, state.global_step
        return True

    def _save_checkpoint(self) -> bool:
        """Returns false if the step's adapter is missing, because a checkpoint must not have another step's."""
        trainer, state = self._trainer, self._trainer.state
        self.sync_adapter()
        if self._adapter_step != self.run.step:
            return False

        checkpoint = checkpoints.create_checkpoint_dir(self._run_dir, state.global_step)
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = str(checkpoint)
        try:
            trainer.save_model(checkpoint, _internal_call=True)
        except LostUpdateError as error:
            # The update grows with training, and a resume needs only the adapter.
            notify(f"{checkpoint} has only the adapter: {error}")
        if not trainer.policy.has_lora:
            trainer.policy.save_adapter(checkpoint / checkpoints.MERGED_ADAPTER)
        state.save_to_json(checkpoint / checkpoints.STATE_FILE)
        if self.run.reward_digests:
            (checkpoint / checkpoints.REWARDS_FILE).write_text("\n".join(self.run.reward_digests), encoding="utf-8")
        checkpoints.rotate_checkpoints(self._run_dir, self._args.save_total_limit, state.best_model_checkpoint)
        self._saved_step = self.run.step
        return True

    def _push_in_progress(self) -> None:
        try:
            self._trainer.push_to_hub(f"Training in progress, step {self._trainer.state.global_step}")
        except (OSError, LostUpdateError) as error:
            notify(f"warning: the checkpoint was not uploaded, and training continues: {error}")

    def _load_best(self) -> None:
        best = self._trainer.state.best_model_checkpoint
        if self._args.load_best_model_at_end and best is not None:
            self._trainer.policy.set_adapter(checkpoints.adapter_in(Path(best)), self.files)

    def _stop(self) -> None:
        try:
            self.run.stop()
        finally:
            self.sync_adapter()

    def _stop_early(self, error: BaseException) -> None:
        """Keeps the finished steps after Ctrl-C or an exception."""
        if isinstance(error, KeyboardInterrupt):
            notify("saving; press Ctrl-C again to exit at once")
        self._stop()
        if self._losses or self._synced_step > self._trainer.state.global_step:
            self._record_position(self._trainer.state)
            if self._saved_step != self.run.step and self._args.save_strategy != "no":
                self._save_checkpoint()
            step = self._trainer.state.global_step
            notify(f"stopped after step {step}; continue with train(resume_from_checkpoint=True)")
