"""The trainers.

`base` has the public methods, `run_inputs` the files that start a run, and `loop` the training loop. `sft_trainer` and
`rollout_trainer` supply the data, the metrics and the evaluation, and the other trainers add a loss to the
latter. `episodes` plays conversations with `tools`, whose calls `responses` parses. The other modules handle
`callbacks`, `checkpoints`, `settings`, `reward_functions`, `reward_code`, `metrics`, experiment `trackers` and the Hugging Face `hub`.
"""

from tina_rl.config import AsyncGRPOConfig, GRPOConfig, RLOOConfig, SFTConfig
from tina_rl.trainer.async_grpo_trainer import AsyncGRPOTrainer
from tina_rl.trainer.grpo_trainer import GRPOTrainer
from tina_rl.trainer.rloo_trainer import RLOOTrainer
from tina_rl.trainer.sft_trainer import SFTTrainer

__all__ = [
    "AsyncGRPOConfig",
    "AsyncGRPOTrainer",
    "GRPOConfig",
    "GRPOTrainer",
    "RLOOConfig",
    "RLOOTrainer",
    "SFTConfig",
    "SFTTrainer",
]
