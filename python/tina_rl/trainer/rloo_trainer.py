"""`RLOOTrainer`: REINFORCE with the other completions of a prompt as the baseline."""

from __future__ import annotations

from collections.abc import Sequence

from tina_rl._translate import Keys, rloo_keys
from tina_rl.config import RLOOConfig
from tina_rl.trainer.rollout_trainer import RolloutTrainer
from tina_rl.trainer.settings import Setting


class RLOOTrainer(RolloutTrainer):
    _METHOD = "RLOO"
    _CONFIG = RLOOConfig
    args: RLOOConfig

    normalize_advantages = Setting()
    reward_clip_range = Setting()

    def _algorithm_keys(self) -> Keys:
        return rloo_keys(self.args)

    def _total_reward(self, rewards: Sequence[float | None]) -> float | None:
        total = super()._total_reward(rewards)
        if total is None or not self.args.reward_clip_range:
            return total
        low, high = self.args.reward_clip_range
        return min(max(total, low), high)
