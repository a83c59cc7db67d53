"""Writes the model card, and uploads `output_dir` to the Hugging Face Hub."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tina_rl._optional import required_import
from tina_rl.config import TrainingArguments
from tina_rl.trainer.checkpoints import RUNS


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
    api = required_import("huggingface_hub", "push_to_hub").HfApi(token=token or args.hub_token)
    name = args.hub_model_id or Path(args.output_dir).resolve().name
    repository = api.create_repo(name, private=args.hub_private_repo is not False, exist_ok=True)
    # The run folders have the tokenized dataset and all completions, which the user didn't ask to publish.
    ignored = [f"{RUNS}/*", "_*"] + ([] if args.hub_strategy == "all_checkpoints" else ["checkpoint-*"])
    # The prompts' hashes would let anyone test whether a text was in the training set.
    ignored.append("*tina_provenance.json")
    return api.upload_folder(
        repo_id=repository.repo_id,
        folder_path=args.output_dir,
        commit_message=commit_message,
        revision=revision or args.hub_revision,
        ignore_patterns=ignored,
    )
