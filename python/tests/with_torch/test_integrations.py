"""Experiment trackers and the Hub's client, without a network."""

import base64
import http.server
import json
import sqlite3
import threading

import huggingface_hub
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator


def test_the_trackers_get_the_logs(grpo, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    monkeypatch.setenv("TRACKIO_DIR", str(tmp_path / "trackio"))
    import wandb

    trainer = grpo(report_to=["wandb", "tensorboard", "trackio"], log_completions=True, project="test")
    trainer.train()
    rewards = [entry["reward"] for entry in trainer.state.log_history[:-1]]

    [folder] = (tmp_path / "out/runs").iterdir()
    points = EventAccumulator(str(folder)).Reload().Scalars("train/reward")
    assert [(point.step, point.value) for point in points] == list(enumerate(rewards, 1))
    assert wandb.run.summary["train/reward"] == rewards[-1]
    wandb.finish()
    stored = sqlite3.connect(tmp_path / "trackio/test.db").execute("SELECT metrics FROM metrics ORDER BY step")
    assert [
        entry["train/reward"] for entry in (json.loads(row[0]) for row in stored) if "train/reward" in entry
    ] == rewards


@pytest.fixture
def hub(monkeypatch):
    """A mock of the Hub. It yields the committed files by name."""
    files = {}

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            reply = {"url": f"{url}/me/tuned", "commitUrl": f"{url}/me/tuned/commit/1", "commitOid": "1"}
            if "/preupload/" in self.path:
                modes = {"uploadMode": "regular", "shouldIgnore": False}
                reply = {"files": [{"path": file["path"], **modes} for file in json.loads(body)["files"]]}
            elif "/commit/" in self.path:
                entries = (json.loads(line) for line in body.splitlines())
                values = (entry["value"] for entry in entries if entry["key"] == "file")
                files.update({value["path"]: base64.b64decode(value["content"]) for value in values})
            text = json.dumps(reply).encode()
            self.send_response(200)
            self.send_header("content-length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", url)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield files
        server.shutdown()


def test_push_to_hub_uploads_the_trained_adapter_and_not_the_run(grpo, hub):
    trainer = grpo(hub_model_id="me/tuned", hub_token="test")
    trainer.train()
    trainer.push_to_hub(dataset_name="me/rows")
    trained = (trainer.run_dir / "adapters/000003/adapter_model.safetensors").read_bytes()
    assert hub["adapter_model.safetensors"] == trained
    assert b'datasets: ["me/rows"]' in hub["README.md"]
    assert not [name for name in hub if "/" in name]
    assert "tina_provenance.json" not in hub
