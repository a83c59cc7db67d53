"""Tests what the runner does about unusual architectures. `.ci/pytorch/architectures.py` trains each one with Tina itself."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from packaging.version import Version

sys.path[:0] = [str(Path(__file__).parents[1] / "src"), str(Path(__file__).parent)]

import tiny_models
from runner import calls, coverage, devices, loading, probe
from test_runner import FULL, ROWS, send

pytestmark = pytest.mark.skipif(
    Version(transformers.__version__) < Version("5.27"), reason="the tiny models are made for the newest transformers"
)
RANK = 2


def loaded(architecture: str, folder: Path) -> tuple[calls.Calls, list[dict[str, Any]]]:
    tiny_models.tiny_model(architecture).save_pretrained(folder)
    targets = loading.describe(str(folder))["linears"]
    runner = calls.Calls()
    runner.load(str(folder), "cpu", "f32", threads=1)
    return runner, targets


def trained_layers(runner: calls.Calls, targets: list[dict[str, Any]], b: float) -> set[str]:
    """Returns the layers that get a gradient, for an adapter whose B has this value everywhere."""
    matrices = [(torch.randn(RANK * one["inner"]), torch.full([RANK * one["outer"]], b)) for one in targets]
    send(runner, torch.cat([matrix for pair in matrices for matrix in pair]))
    runner.add_adapter(0, targets, RANK, scale=1.0)
    runner.forward(1, 0, ROWS, 0.0, 1, 0)
    runner.payload = bytearray()
    runner.log_probs(1, [7, 11], [4, 6], FULL)
    send(runner, torch.ones(2))
    runner.backward(2, 1)

    gradients = runner.read_gradients(2).split([RANK * (one["inner"] + one["outer"]) for one in targets])
    return {target["path"] for target, own in zip(targets, gradients, strict=True) if own.any()}


def test_memory_is_planned_for_the_largest_heads_and_no_encoder_is_a_target(tmp_path: Path) -> None:
    tiny_models.tiny_model("gemma4").save_pretrained(tmp_path)
    description = loading.describe(str(tmp_path))
    assert description["head_dim"] == 32
    assert all(linear["path"].startswith("model.language_model.layers.") for linear in description["linears"])


@pytest.mark.parametrize(
    ("architecture", "reason"),
    [("florence2", "encoder-decoder"), ("idefics", "from text alone"), ("reformer", "autograd doesn't reach")],
)
def test_a_refusal_names_the_architecture_and_the_reason(architecture: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(devices.Refusal, match=f"`{architecture}` model can't be used, because .*{reason}"):
        trained_layers(*loaded(architecture, tmp_path), b=0.0)


@pytest.mark.parametrize(
    ("architecture", "expected"),
    [("llama", []), ("qwen3_moe", ["75% of the weights"]), ("git", ["text doesn't pass through 12 of the 24 layers"])],
)
def test_only_training_warns_of_what_it_leaves_unchanged(
    architecture: str, expected: list[str], tmp_path: Path
) -> None:
    runner, targets = loaded(architecture, tmp_path)
    assert runner.take_warnings() == []
    trained_layers(runner, targets, b=0.0)
    for warning, part in zip(runner.take_warnings(), expected, strict=True):
        assert part in warning


def test_a_layer_that_peft_would_skip_is_trained_only_if_it_was_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner, targets = loaded("llama", tmp_path)
    paths = [target["path"] for target in targets]
    monkeypatch.setattr(coverage, "lost_by_peft", lambda *_: paths[:1])
    assert trained_layers(runner, targets, b=0.01) == set(paths)
    assert trained_layers(runner, targets, b=0.0) == set(paths[1:])
    [warning] = runner.take_warnings()
    assert paths[0] in warning

    with pytest.raises(devices.Refusal, match="load none of them"):
        trained_layers(runner, targets[:1], b=0.0)


def test_training_goes_on_if_peft_cannot_be_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise TypeError("an unexpected keyword argument")

    runner, targets = loaded("llama", tmp_path)
    monkeypatch.setattr(coverage, "lost_by_peft", fail)
    assert trained_layers(runner, targets, b=0.0) == {target["path"] for target in targets}
    [warning] = runner.take_warnings()
    assert "upgrade PEFT" in warning


def test_positions_that_do_not_start_at_zero_are_left_to_the_model(tmp_path: Path) -> None:
    runner, _ = loaded("roberta", tmp_path)
    sampled = runner.advance(0, None, [[1, probe.TEXTS[0]]], [], None)
    torch.testing.assert_close(sampled[0], probe.plain_logits(runner.policy)[0][-1])


def test_a_layer_that_computes_something_else_the_second_time_is_not_checkpointed(tmp_path: Path) -> None:
    runner, _ = loaded("llama", tmp_path)
    assert runner.policy.can_checkpoint
    state = {"factor": 1.0}
    first, last = runner.policy.layers
    runner.policy.model.register_forward_pre_hook(lambda *_: state.update(factor=1.0))
    first.mlp.up_proj.register_forward_hook(lambda _, __, output: output * state["factor"])
    last.register_forward_hook(lambda *_: state.update(factor=3.0))

    [warning] = probe.probe(runner.policy).warnings
    assert warning.startswith(f"{probe.WITHOUT_CHECKPOINTING} (the gradients differ")
    assert not runner.policy.can_checkpoint
