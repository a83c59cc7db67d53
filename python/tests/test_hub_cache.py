"""`model_init_kwargs` say which cache the binary reads, and whether it may download."""

import os
import shutil

import pytest

from tina_rl import TinaError

COMMIT = "a" * 40


@pytest.fixture(autouse=True)
def _no_hub(monkeypatch, tmp_path):
    """Any request fails, because the endpoint isn't a URL."""
    monkeypatch.setenv("HF_ENDPOINT", "no such place")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "default"))
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)


def test_a_model_is_trained_and_saved_from_the_scripts_cache(sft, model, tmp_path):
    repository = tmp_path / "cache/models--acme--tiny"
    shutil.copytree(model, repository / "snapshots" / COMMIT)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(COMMIT)
    rows = [{"text": "some words"}] * 2
    options = {"cache_dir": str(tmp_path / "cache"), "local_files_only": True}

    trainer = sft(rows, {"model": "acme/tiny", "peft_config": None, "eval_dataset": rows}, model_init_kwargs=options)
    trainer.train()
    trainer.evaluate()
    trainer.save_model(str(tmp_path / "saved"))

    assert (tmp_path / "saved/model.safetensors").is_file()
    assert not (tmp_path / "default").exists()
    assert "HF_HUB_OFFLINE" not in os.environ


def test_local_files_only_forbids_a_download(grpo):
    with pytest.raises(TinaError, match="HF_HUB_OFFLINE is set"):
        grpo(trainer={"model": "acme/tiny"}, model_init_kwargs={"local_files_only": True}).train()
