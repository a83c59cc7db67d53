"""Tests which `model.dtype` a script's arguments select on each device."""

import pytest

from tina_rl import _toml
from tina_rl._policy import ModelFiles
from tina_rl.trainer import run_inputs

FP16 = {"fp16": True}
FLOAT16_MODEL = {"model_init_kwargs": {"dtype": "float16"}}


@pytest.fixture
def start(grpo, model, tmp_path, monkeypatch):
    """Writes the config of a start on `device`, and returns its dtype and backend."""

    def write(device, is_resumed=False, **arguments):
        monkeypatch.setattr(run_inputs, "training_device", lambda *_: device)
        trainer = grpo(**arguments)
        keys = {"data.chat": False, **trainer.policy.config_keys(trainer.args)}
        inputs = run_inputs.RunInputs(tmp_path, trainer.args, is_resumed=is_resumed)
        text = inputs.write_config(keys, ModelFiles(model, None, None, {}), None).read_text()
        return _toml.read_plain_value(text, "model.dtype"), _toml.read_plain_value(text, "model.backend")

    return write


@pytest.mark.parametrize(
    ("device", "arguments", "dtype"),
    [
        ("torch:cuda:0", FP16, "f16"),
        ("torch:mps", FP16, "f16"),
        ("torch:cuda:0", {"bf16": False, **FLOAT16_MODEL}, "f16"),
        ("torch:cuda:0", FLOAT16_MODEL, "auto"),
        ("torch:cuda:0", {"bf16": False, "model_init_kwargs": {"dtype": "bfloat16"}}, "auto"),
        ("torch:cuda:0", {"bf16": False}, "f32"),
        ("torch:cpu", FP16, "auto"),
        ("cpu", FP16, "auto"),
        ("torch:cuda:0", {**FP16, "tina": {"learner.device": "cpu"}}, "auto"),
        ("torch:cuda:0", {**FP16, "tina": {"learner": {"rank_devices": ["cuda:1"]}}}, "auto"),
        ("torch:cuda:0", {**FP16, "tina": {"rollout.workers": [{"device": "torch:cuda:0"}, {}]}}, "auto"),
        ("torch:cuda:0", {**FP16, "tina": {"rollout.workers": [{"device": "torch:cuda:1"}]}}, "f16"),
        ("torch:cuda:0", {**FP16, "tina": {"learner.device": "cuda:1", "model.backend": "torch"}}, "f16"),
    ],
)
def test_fp16_is_used_on_a_gpu_with_pytorch(start, device, arguments, dtype, capsys):
    assert start(device, **arguments) == (dtype, None)
    assert "fp16" not in capsys.readouterr().err


def test_tinas_own_kernels_say_that_they_use_bf16(start, capsys):
    assert start("cuda:0", **FP16) == ("auto", None)
    assert "bf16 in place of fp16" in capsys.readouterr().err


def test_a_run_keeps_its_dtype_when_it_resumes_on_another_gpu(start):
    start("torch:cuda:0", **FP16)
    assert start("cuda:0", is_resumed=True, **FP16) == ("f16", "torch")
    start("cuda:0", **FP16)
    assert start("torch:cuda:0", is_resumed=True, **FP16) == ("auto", None)
