"""Uploads a saved model to the Hugging Face Hub, with no more than `tina export --push` would upload."""

from __future__ import annotations

import json
import math
import re
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tina_rl._optional import required_import

# A folder may also hold the user's data, logs and runs, and the hashes of the training prompts.
_MODEL_FILES = (
    "README.md",
    "adapter_config.json",
    "adapter_model.safetensors",
    "config.json",
    "generation_config.json",
    "model*.safetensors",
    "model.safetensors.index.json",
    "chat_template.jinja",
    "additional_chat_templates/*.jinja",
    "tokenizer.json",
    "tokenizer_config.json",
    "*processor_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "*.model",
    "*.tiktoken",
    "configuration_*.py",
    "modeling_*.py",
    "tokenization_*.py",
)
# PEFT and transformers write where they have loaded a model from under these keys.
_LOCATION_KEYS = ("base_model_name_or_path", "_name_or_path", "name_or_path", "tokenizer_file", "vocab_file")


def upload_model(
    folder: Path,
    repo_id: str,
    *,
    token: str | None,
    private: bool | None,
    subfolders: Iterable[Path] = (),
    **commit: Any,
) -> Any:
    """Uploads the model in `folder`, and those in its `subfolders`. `commit` has arguments of `upload_folder`."""
    api = required_import("huggingface_hub", "push_to_hub").HfApi(token=token)
    repo_id = api.create_repo(repo_id, private=private is not False, exist_ok=True).repo_id
    if private and not api.repo_info(repo_id).private:
        raise ValueError(f"{repo_id} exists and is public, so nothing was uploaded; make it private, or choose another")

    with tempfile.TemporaryDirectory() as public:
        for model in (folder, *subfolders):
            _link_public_files(model, Path(public) / model.relative_to(folder))
        return api.upload_folder(repo_id=repo_id, folder_path=public, **commit)


def _link_public_files(folder: Path, public: Path) -> None:
    names = {file.relative_to(folder) for pattern in _MODEL_FILES for file in folder.glob(pattern) if file.is_file()}
    for name in names:
        source, target = folder / name, public / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.name.endswith("config.json"):
            target.write_text(json.dumps(_public_config(_read_json(source)), indent=2) + "\n", encoding="utf-8")
        elif source.name == "README.md":
            target.write_text(_public_card(source), encoding="utf-8")
        else:
            target.symlink_to(source.resolve())


def _read_json(file: Path) -> dict[str, Any]:
    return dict(json.loads(file.read_text(encoding="utf-8")))


def _public_config(config: dict[str, Any]) -> dict[str, Any]:
    public = dict(config)
    public.update({key: _public_config(value) for key, value in config.items() if isinstance(value, dict)})
    for key in _LOCATION_KEYS:
        if isinstance(public.get(key), str):
            public[key] = _public_location(public[key])

    # llama.cpp ignores `use_rslora`, so the same scale is stated as a plain `lora_alpha`.
    if public.get("use_rslora") and not public.get("rank_pattern") and not public.get("alpha_pattern"):
        alpha = public["lora_alpha"] * math.sqrt(public["r"])
        public.update(use_rslora=False, lora_alpha=int(alpha) if alpha.is_integer() else alpha)
    return public


def _public_card(card: Path) -> str:
    """PEFT's own model card names the base model as its config does."""
    text = card.read_text(encoding="utf-8")
    config = card.with_name("adapter_config.json")
    base = _read_json(config).get("base_model_name_or_path") if config.is_file() else None
    return text.replace(base, _public_location(base)) if base and "/" in base else text


def _public_location(location: str) -> str:
    is_repository = re.fullmatch(r"\w[\w.-]*/[\w.-]+", location) and not Path(location).exists()
    return location if is_repository else Path(location).name
