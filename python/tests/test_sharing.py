"""What a script uploads, and what other users of the machine can read."""

import json
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import pytest

from tina_rl import LoraConfig


@pytest.fixture
def uploaded(monkeypatch):
    """Replaces the Hub's client. Its repository exists and is public. Returns the uploaded files by name."""
    files = {}

    def upload_folder(folder_path, **_):
        found = (file for file in Path(folder_path).rglob("*") if file.is_file())
        files.update({str(file.relative_to(folder_path)): file.read_bytes() for file in found})

    api = SimpleNamespace(
        create_repo=lambda name, **_: SimpleNamespace(repo_id=name),
        repo_info=lambda _: SimpleNamespace(private=False),
        upload_folder=upload_folder,
    )
    module = SimpleNamespace(HfApi=lambda **_: api, __spec__=ModuleSpec("huggingface_hub", None))
    monkeypatch.setitem(sys.modules, "huggingface_hub", module)
    return files


def test_an_upload_has_only_the_model_and_no_local_path(grpo, model, tmp_path, uploaded):
    adapter = LoraConfig(r=4, lora_alpha=8, use_rslora=True)
    trainer = grpo(trainer={"peft_config": adapter}, hub_model_id="me/m", hub_strategy="all_checkpoints", save_steps=3)
    trainer.train()
    (tmp_path / "out/customers.csv").write_text("private")
    trainer.push_to_hub()

    files = ["adapter_config.json", "adapter_model.safetensors"]
    assert set(uploaded) == {"README.md", *files, *(f"checkpoint-3/{name}" for name in files)}
    for content in uploaded.values():
        assert str(Path(model).parent).encode() not in content
        assert str(tmp_path).encode() not in content
    config = json.loads(uploaded["adapter_config.json"])
    assert (config["base_model_name_or_path"], config["use_rslora"], config["lora_alpha"]) == ("model", False, 16)
    assert json.loads((tmp_path / "out/adapter_config.json").read_text())["base_model_name_or_path"] == model
    assert trainer.run_dir.stat().st_mode & 0o077 == 0


def test_a_private_upload_does_not_go_to_a_public_repository(grpo, uploaded):
    trainer = grpo(max_steps=1, hub_model_id="me/m", hub_private_repo=True)
    trainer.train()
    with pytest.raises(ValueError, match="is public"):
        trainer.push_to_hub()
    assert not uploaded
