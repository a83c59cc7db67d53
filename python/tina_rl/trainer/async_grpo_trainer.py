"""`AsyncGRPOTrainer`: GRPO in which the workers sample the next steps while the learner trains."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tina_rl._output import notify
from tina_rl._translate import Keys, async_grpo_keys
from tina_rl.config import AsyncGRPOConfig
from tina_rl.trainer.rollout_trainer import RolloutTrainer


class AsyncGRPOTrainer(RolloutTrainer):
    _METHOD = "AsyncGRPO"
    _CONFIG = AsyncGRPOConfig
    _IS_LIMIT_PER_TURN = True
    args: AsyncGRPOConfig

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: Any = None,
        train_dataset: Any = None,
        processing_class: Any = None,
        callbacks: Sequence[Any] | None = None,
        **others: Any,
    ) -> None:
        """Unlike the other trainers, TRL's has no `eval_dataset` among its positional arguments."""
        super().__init__(
            model, reward_funcs, args, train_dataset, processing_class=processing_class, callbacks=callbacks, **others
        )
        if self.args.score_centering and self.args.max_staleness > 0:
            notify(
                "Tina corrects stale tokens with masked importance weights, but without the baseline of "
                "score_centering, which is 0 for fresh tokens"
            )

    def _algorithm_keys(self) -> Keys:
        return async_grpo_keys(self.args)
