"""The arguments that TRL copies into attributes of the trainer, and what happens if a script changes arguments."""

from __future__ import annotations

import dataclasses
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._output import notify
from tina_rl.config import TrainingArguments

# TRL reads these from `trainer.args` at every update, so a change would take effect there.
_READ_AT_EVERY_UPDATE = ("delta", "gradient_accumulation_steps", "max_grad_norm", "use_bias_correction_kl")
# TRL has copied these before the first step. Scripts set them in callbacks, which changes nothing there either.
_READ_ONCE = (
    "beta",
    "epsilon",
    "epsilon_high",
    "learning_rate",
    "loss_type",
    "max_completion_length",
    "max_steps",
    "min_p",
    "num_generations",
    "num_train_epochs",
    "per_device_train_batch_size",
    "reward_weights",
    "temperature",
    "top_k",
    "top_p",
    "weight_decay",
)


def change_refused(name: str) -> UnsupportedError:
    return UnsupportedError(
        f"the script changed {name} during training, but a run of Tina keeps its settings. To train in stages, end "
        "train(), make the change, and call train() again"
    )


class Setting:
    """An attribute of a trainer that stands for one of its arguments, such as `trainer.beta`."""

    def __init__(self, argument: str | None = None, default: str | None = None) -> None:
        """`argument` is needed if its name isn't the attribute's. `default` names the argument that replaces `None`."""
        self._argument = argument or ""
        self._default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name
        self._argument = self._argument or name

    def __get__(self, trainer: Any, owner: type | None = None) -> Any:
        if trainer is None:
            return self
        # A subclass may set the attribute before it calls the constructor, which then replaces the value, as in TRL.
        if "args" not in vars(trainer) and self._name in vars(trainer):
            return vars(trainer)[self._name]
        value = getattr(trainer.args, self._argument)
        return getattr(trainer.args, self._default) if value is None and self._default else value

    def __set__(self, trainer: Any, value: Any) -> None:
        if "args" not in vars(trainer):
            vars(trainer)[self._name] = value
        elif not trainer.is_in_train:
            setattr(trainer.args, self._argument, value)
        elif value != self.__get__(trainer):
            raise change_refused(f"trainer.{self._name}")


class ArgumentWatch:
    """Notices arguments that a callback or reward function has changed since training began."""

    def __init__(self, args: TrainingArguments) -> None:
        self._args = args
        names = {item.name for item in dataclasses.fields(args)}
        self._values = {name: repr(getattr(args, name)) for name in names & {*_READ_AT_EVERY_UPDATE, *_READ_ONCE}}

    def check(self) -> None:
        changed = [name for name, value in self._values.items() if repr(getattr(self._args, name)) != value]
        for name in changed:
            if name in _READ_AT_EVERY_UPDATE:
                raise change_refused(f"args.{name}")
            notify(f"warning: the script changed args.{name} during training, which has no effect, as in TRL")
            del self._values[name]
