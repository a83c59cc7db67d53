"""`GRPOTrainer`: reinforcement learning with group-relative advantages."""

from __future__ import annotations

from typing import Any

from tina_rl._translate import Keys, grpo_keys
from tina_rl.config import GRPOConfig
from tina_rl.trainer.rollout_trainer import RolloutTrainer
from tina_rl.trainer.settings import Setting


class GRPOTrainer(RolloutTrainer):
    _METHOD = "GRPO"
    _CONFIG = GRPOConfig
    args: GRPOConfig

    entropy_coef = Setting()
    importance_sampling_level = Setting()
    loss_type = Setting()
    multi_objective_aggregation = Setting()
    off_policy_mask_threshold = Setting()
    scale_rewards = Setting()
    top_entropy_quantile = Setting()
    use_adaptive_entropy = Setting()

    def _algorithm_keys(self) -> Keys:
        return grpo_keys(self.args)

    def _inputs_fixed_at_start(self) -> dict[str, Any]:
        inputs = super()._inputs_fixed_at_start()
        # The binary then normalizes each reward before it applies the weights of the run's config.
        if self.multi_objective_aggregation == "normalize_then_sum":
            inputs["reward_weights, with normalize_then_sum,"] = self._weights()
        return inputs
