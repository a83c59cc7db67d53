"""Writes the model card, and uploads the model in `output_dir` to the Hugging Face Hub."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tina_rl._hub import upload_model
from tina_rl.config import TrainingArguments


def model_card(name: str, base_model: str, method: str, has_lora: bool, dataset: str | None, tags: list[str]) -> str:
    metadata: dict[str, Any] = {
        "library_name": "peft" if has_lora else "transformers",
        "tags": sorted({"tina", method.lower(), *tags}),
    }
    # The Hub accepts only its own names here, and a local path says nothing to others.
    is_on_hub = bool(base_model) and not Path(base_model).exists()
    if is_on_hub:
        metadata["base_model"] = base_model
    if dataset and not Path(dataset).exists():
        metadata["datasets"] = [dataset]
    # JSON is valid YAML, and keeps any text a plain value.
    header = "".join(f"{key}: {json.dumps(value)}\n" for key, value in metadata.items())
    kind = "A LoRA adapter for" if has_lora else "A LoRA adapter merged into"
    base = base_model if is_on_hub else "a local model"
    return f"---\n{header}---\n\n# {name}\n\n{kind} {base}, trained by {method} with Tina.\n"


def upload(args: TrainingArguments, commit_message: str, token: str | None, revision: str | None) -> Any:
    folder = Path(args.output_dir)
    return upload_model(
        folder,
        args.hub_model_id or folder.resolve().name,
        token=token or args.hub_token,
        private=args.hub_private_repo,
        subfolders=folder.glob("checkpoint-*") if args.hub_strategy == "all_checkpoints" else (),
        commit_message=commit_message,
        revision=revision or args.hub_revision,
    )
