"""TRL's trainers, running on Tina: `from tina_rl import GRPOConfig, GRPOTrainer`.

The package needs only the standard library. It tokenizes the rows, translates the arguments to a Tina config, starts
the `tina` binary, and requests one step at a time. Reward functions and callbacks run in the script's own process.

- `trainer/` has the training loop and the trainers. `config` has their arguments, and `_translate` and `_generation`
  map these to Tina's config keys. `_messages` maps the binary's messages back.
- `_run` talks to the binary, which `_binary` locates.
- `_policy` holds the model and its adapter. `_torch_model` keeps a script's model object up to date, and
  `_model_checks` refuses changes to it that Tina can't follow.
- `_tokenizer`, `_chat` and `_rows` turn datasets into token ids, and `_order` turns them into batches. `_sft_dataset`
  adds SFT's labels, packing and collators.
- `parser`, `script_utils`, `rewards` and `unsloth` replace the helpers that scripts import from TRL and Unsloth.
  `_missing` explains what to do about the others.

docs/python.md is the manual.
"""

from typing import Any

from tina_rl import _missing, rewards
from tina_rl._binary import TinaError, UnsupportedError, installed_version
from tina_rl.config import AsyncGRPOConfig, GRPOConfig, RLOOConfig, SFTConfig
from tina_rl.lora import LoraConfig
from tina_rl.parser import TrlParser
from tina_rl.script_utils import (
    DatasetMixtureConfig,
    ModelConfig,
    ScriptArguments,
    get_dataset,
    get_kbit_device_map,
    get_peft_config,
    get_quantization_config,
)
from tina_rl.trainer import AsyncGRPOTrainer, GRPOTrainer, RLOOTrainer, SFTTrainer
from tina_rl.trainer.callbacks import RichProgressCallback, TrainerCallback, TrainerControl, TrainerState

__version__ = installed_version()

__all__ = [
    "AsyncGRPOConfig",
    "AsyncGRPOTrainer",
    "DatasetMixtureConfig",
    "GRPOConfig",
    "GRPOTrainer",
    "LoraConfig",
    "ModelConfig",
    "RLOOConfig",
    "RLOOTrainer",
    "RichProgressCallback",
    "SFTConfig",
    "SFTTrainer",
    "ScriptArguments",
    "TinaError",
    "TrainerCallback",
    "TrainerControl",
    "TrainerState",
    "TrlParser",
    "UnsupportedError",
    "get_dataset",
    "get_kbit_device_map",
    "get_peft_config",
    "get_quantization_config",
    "rewards",
]


def __getattr__(name: str) -> Any:
    raise _missing.error_for(name)
