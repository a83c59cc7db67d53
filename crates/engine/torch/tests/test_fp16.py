"""Tests fp16: small updates, loss scaling, and the fallback to f32 after an overflow."""

import gc
import sys
import weakref
from pathlib import Path

import pytest
import torch

sys.path[:0] = [str(Path(__file__).parents[1] / "src"), str(Path(__file__).parent)]

import make_models
from runner import adapters, calls, devices, fp16, graphs, loading, main
from runner.graphs import Acceleration
from test_runner import FULL, ROWS, add_adapter, every_call, lora_layer, send, slope

# The probe's texts and `ROWS` don't have this token.
RARE = 150
LOSS = torch.tensor([1.0, -0.5, 0.25])


def save_model(folder, change=None, family="llama", **options):
    model = make_models.make_model(family, options, folder)
    if change is not None:
        with torch.no_grad():
            change(model)
        model.save_pretrained(folder)


def load(folder, dtype):
    runner = calls.Calls()
    runner.about = runner.load(str(folder), "cpu", dtype, threads=1)
    add_adapter(runner, folder)
    runner.payload = bytearray()
    return runner


def overflow_on_rare_token(model):
    """All weights are within the range of fp16, but the first MLP's output for one token isn't."""
    model.model.embed_tokens.weight[:, 0] = 0
    model.model.embed_tokens.weight[RARE, 0] = 10
    layer = model.model.layers[0]
    layer.self_attn.o_proj.weight[0] = 0
    layer.mlp.gate_proj.weight[0, 0] = layer.mlp.up_proj.weight[0, 0] = 100


def start_pass(runner, rows=ROWS, dropout=0.0, distribution=FULL):
    runner.payload = bytearray()
    runner.forward(10, 0, rows, dropout, 1, 1)
    return runner.log_probs(10, [7, 9, 11], [4, 6, 20], distribution)


def end_pass(runner, loss=LOSS):
    send(runner, loss)
    runner.backward(11, 10)
    runner.payload = bytearray()
    return runner.read_gradients(11)


def gradient(runner, loss=LOSS, **options):
    start_pass(runner, **options)
    return end_pass(runner, loss)


def error(found, expected):
    return float((found.double() - expected.double()).norm() / expected.double().norm())


def assert_fell_back(runner, when):
    [warning] = runner.take_warnings()
    assert f"overflows in fp16 ({when})" in warning
    assert runner.loaded_model()["dtype"] == "f32" and runner.policy.model.dtype is torch.float32


def assert_is_in_fp16(runner):
    assert runner.take_warnings() == [] and runner.policy.model.dtype is torch.float16


@pytest.mark.parametrize("is_training", [False, True])
def test_a_step_at_the_papers_learning_rate_survives(is_training):
    layer, a, b = lora_layer("bias")
    layer.half()
    b = torch.nn.Parameter(1e-6 * b.detach().sign())
    x = torch.randn(16, 1024, 64).half()
    with torch.set_grad_enabled(is_training):
        without = layer(x)
        layer.activate(adapters.LoraWeights(a, b, 4.0), 0.0)
        change = layer(x).float() - without.float()
    assert slope(change, 4.0 * x.float() @ a.detach().T @ b.detach().T) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("step", [1e-2, 1e-6, 5e-9])
def test_the_rounded_matrices_keep_an_update_of_any_size(step):
    torch.manual_seed(0)
    lora = adapters.LoraWeights((2 * torch.rand(32, 1536) - 1) / 1536**0.5, step * torch.randn(256, 32).sign(), 4.0)
    a, b = lora.rounded(torch.float16)
    assert error(b.float() @ a.float(), 4.0 * lora.b @ lora.a) < 0.003


@pytest.mark.parametrize("size", [0.0, 1e-6, 1e-2])
def test_a_and_b_both_have_accurate_gradients_however_small_b_is(size, tmp_path):
    save_model(tmp_path)
    gradients = []
    for dtype in ("f16", "f32"):
        runner = load(tmp_path, dtype)
        parameters = runner.objects[0].parameters
        for b in parameters[1::2]:
            b.data = size * b.data.sign()
        gradients.append(gradient(runner, dropout=0.1).split([one.numel() for one in parameters]))
    for found, expected in zip(*gradients, strict=True):
        assert (found - expected).norm() <= 0.02 * expected.norm()


@pytest.mark.parametrize(("size", "temperature"), [(1e-12, 1.0), (1e-5, 1.0), (1e6, 1.0), (1.0, 0.01)])
def test_the_gradient_is_accurate_for_a_loss_of_any_size(size, temperature, tmp_path):
    save_model(tmp_path)
    half, full = load(tmp_path, "f16"), load(tmp_path, "f32")
    options = {"loss": size * LOSS, "distribution": {**FULL, "temperature": temperature}}
    assert error(gradient(half, **options), gradient(full, **options)) < 0.02
    assert_is_in_fp16(half)


def test_a_loss_of_zero_or_nan_is_no_overflow(tmp_path):
    save_model(tmp_path)
    runner = load(tmp_path, "f16")
    assert not gradient(runner, 0 * LOSS).any()
    assert gradient(runner, torch.nan * LOSS).isnan().any()
    assert_is_in_fp16(runner)


def amplify_gradients(model):
    """The norms divide by the size of the residual stream, so a small one has large gradients."""
    model.model.embed_tokens.weight *= 0.03
    for layer in model.model.layers:
        layer.self_attn.o_proj.weight *= 0.03
        layer.mlp.down_proj.weight *= 0.03


def test_a_backward_pass_that_overflows_is_repeated_with_a_lower_scale_that_grows_again(tmp_path, monkeypatch):
    save_model(tmp_path, amplify_gradients)
    half, full = load(tmp_path, "f16"), load(tmp_path, "f32")
    for runner in (half, full):
        for b in runner.objects[0].parameters[1::2]:
            b.data *= 0.03
    assert error(gradient(half, dropout=0.3), gradient(full, dropout=0.3)) < 0.02
    assert_is_in_fp16(half)
    lowered = half.policy.loss_scale.value
    assert lowered < fp16.MAX_LOSS_SCALE

    monkeypatch.setattr(fp16, "GROWTH_INTERVAL", 3)
    gradient(half, dropout=0.3)
    assert half.policy.loss_scale.value == lowered
    gradient(half, dropout=0.3)
    assert half.policy.loss_scale.value == 2 * lowered


def test_a_backward_pass_that_overflows_at_every_scale_is_computed_in_f32(tmp_path):
    def overflow_backwards(_module, _inputs, output):
        if output.requires_grad:
            output.register_hook(lambda grad: grad * 60000 * 60000)

    save_model(tmp_path)
    half = load(tmp_path, "f16")
    half.policy.model.model.norm.register_forward_hook(overflow_backwards)
    assert error(gradient(half, dropout=0.3), gradient(load(tmp_path, "f32"), dropout=0.3)) < 1e-5
    assert_fell_back(half, "in a training pass")


def test_a_model_that_overflows_on_any_text_is_loaded_in_f32(tmp_path):
    save_model(tmp_path, lambda model: model.model.layers[0].mlp.down_proj.weight.mul_(1e5))
    half, full = load(tmp_path, "f16"), load(tmp_path, "f32")
    [warning] = half.about["warnings"]
    assert "overflows in fp16 (at load)" in warning
    assert half.about == {**full.about, "warnings": [warning]}
    for found, expected in zip(every_call(half), every_call(full), strict=True):
        torch.testing.assert_close(found, expected)


def test_an_overflow_that_leaves_the_logits_finite_is_found_at_load(tmp_path, monkeypatch):
    def norm_in_own_type(self, hidden):
        return self.weight * hidden * (hidden.pow(2).mean(-1, keepdim=True) + 1e-3).rsqrt()

    save_model(tmp_path, lambda model: model.model.embed_tokens.weight.mul_(1e4))
    assert load(tmp_path, "f16").about["dtype"] == "f16"
    monkeypatch.setattr("transformers.models.llama.modeling_llama.LlamaRMSNorm.forward", norm_in_own_type)
    assert load(tmp_path, "f16").about["dtype"] == "f32"


def large_key_biases(model):
    """As in Qwen2, they add a constant to all scores. The last dimension of a head is hardly rotated by RoPE."""
    attention = model.model.layers[0].self_attn
    for projection, bias in ((attention.q_proj, 600), (attention.k_proj, -600)):
        projection.weight[15::16] = 0
        projection.bias[15::16] = bias


def test_attention_scores_beyond_fp16_need_no_fallback_and_pass_no_mask(tmp_path):
    save_model(tmp_path, large_key_biases, "qwen2", rope_parameters={"rope_type": "default", "rope_theta": 1e12})
    runners = [load(tmp_path, dtype) for dtype in ("f16", "f32")]
    results = []
    for runner in runners:
        runner.advance(9, None, [[1, [3, 4]], [2, [5, 6, 7, 8]]], [], [])
        results.append(runner.advance(9, None, [], [[3, 1, [9]], [4, 2, [9]]], None))
    assert runners[0].about["batching"] == "static"
    assert error(*results) < 0.03
    assert_is_in_fp16(runners[0])


def sample_through_rare_token(runner):
    """Returns all results of two engines with different adapters, and of a prompt that starts only afterwards."""
    sampling = [[FULL, 0.4]] * 2
    results = [runner.advance(9, 0, [[1, [3, 4, 5]], [2, [6, 7]]], [], None)]
    runner.advance(19, None, [[11, [8, 9]]], [], [])
    results.append(runner.advance(19, None, [], [[12, 11, [5]]], None))
    results.append(runner.advance(9, 0, [], [[3, 1, [10]], [4, 1, [11]]], None))
    results.append(runner.advance(9, 0, [[7, [12, 13]]], [[3, 1, [RARE]], [4, 1, [12]]], sampling))
    results.append(runner.first_tokens([2, 7], sampling))
    for token in (20, 21, 22):
        results.append(runner.advance(9, 0, [], [[3, 1, [token]], [4, 1, [9]], [5, 2, [9]], [8, 7, [9]]], None))
        results.append(runner.advance(19, None, [], [[12, 11, [token]]], None))
    return results


@pytest.mark.parametrize("compiler", [None, "eager"])
def test_sequences_continue_in_f32_after_an_overflow_in_decoding(compiler, tmp_path, monkeypatch):
    save_model(tmp_path, overflow_on_rare_token)
    expected = sample_through_rare_token(load(tmp_path, "f32"))

    monkeypatch.setattr(calls, "default_acceleration", lambda *_: Acceleration(compiler, captures=True))
    monkeypatch.setattr(graphs, "capture", lambda run: run)
    monkeypatch.setattr(graphs, "STEPS_BEFORE_COMPILING", 2)
    half = load(tmp_path, "f16")
    found = sample_through_rare_token(half)

    assert_fell_back(half, "in sampling")
    errors = [error(*pair) for pair in zip(found, expected, strict=True)]
    # The first token of the prompt that was waiting still comes from its logits in fp16.
    assert max(errors[:5]) < 0.01 and max(errors[3], *errors[5:]) < 1e-4
    assert sorted(half.sampler.running[9].ids) == [3, 4, 5, 8]


def test_an_overflow_in_prefill_or_in_a_training_pass_is_repeated_in_f32(tmp_path):
    save_model(tmp_path, overflow_on_rare_token)
    full = load(tmp_path, "f32")

    half = load(tmp_path, "f16")
    for runner in (half, full):
        runner.advance(9, 0, [[1, [3, RARE, 5]]], [], [])
    torch.testing.assert_close(half.first_tokens([1], [[FULL, 0.4]]), full.first_tokens([1], [[FULL, 0.4]]))
    assert_fell_back(half, "in sampling")

    half = load(tmp_path, "f16")
    rows = {**ROWS, "tokens": [3, RARE, *ROWS["tokens"][2:]]}
    assert error(gradient(half, rows=rows), gradient(full, rows=rows)) < 1e-5
    assert_fell_back(half, "in a training pass")


def test_logits_that_overflow_only_in_the_head_are_computed_in_f32(tmp_path):
    save_model(tmp_path)
    half = load(tmp_path, "f16")
    half.forward(10, 0, ROWS, 0.0, 1, None)
    half.policy.head.weight[RARE] = -60000
    assert error(start_pass(half), start_pass(load(tmp_path, "f32"))) < 1e-5
    assert_fell_back(half, "in a training pass")


def test_a_pass_and_summed_gradients_survive_a_fallback_of_the_worker_in_their_process(tmp_path, monkeypatch):
    def load_without_old_model(*arguments):
        gc.collect()
        assert old_weight() is None
        return load_model(*arguments)

    save_model(tmp_path, overflow_on_rare_token)
    expected = gradient(load(tmp_path, "f32"), dropout=0.3)
    half = load(tmp_path, "f16")
    half.objects[12] = gradient(half, dropout=0.3)
    start_pass(half, dropout=0.3)
    half.advance(9, None, [[1, [3, 4]]], [], [])
    half.advance(9, None, [], [[2, 1, [5]]], None)

    load_model, old_weight = loading.load_model, weakref.ref(half.policy.layers[0].mlp.up_proj.base.weight)
    monkeypatch.setattr(loading, "load_model", load_without_old_model)
    half.advance(9, None, [], [[2, 1, [RARE]]], None)
    assert_fell_back(half, "in sampling")

    assert error(end_pass(half), expected) < 1e-5
    half.add_gradients(11, 12)
    assert error(half.read_gradients(11), 2 * expected) < 0.01


def test_a_model_that_does_not_fit_in_f32_ends_the_process_with_a_remedy(tmp_path, monkeypatch):
    def run_out(*_):
        raise torch.OutOfMemoryError

    save_model(tmp_path, overflow_on_rare_token)
    runner = load(tmp_path, "f16")
    monkeypatch.setattr(loading, "load_model", run_out)
    arguments = {"engine": 9, "adapter": 0, "prompts": [[1, [RARE]]], "sequences": [], "sampling": []}
    reply, _ = main.answer(runner, {"call": "advance", "arguments": arguments, "released": []})
    assert reply["is_fatal"] and "is_out_of_memory" not in reply
    assert "too little memory for it in f32. Use another model" in reply["error"]


@pytest.mark.parametrize(
    ("capability", "expected"), [((6, 0), "f32"), ((7, 0), "f16"), ((7, 5), "f16"), ((8, 0), "bf16")]
)
def test_auto_chooses_fp16_on_a_gpu_with_tensor_cores_but_without_bf16(capability, expected, monkeypatch):
    def supports_bf16(including_emulation=True):
        return including_emulation or capability >= (8, 0)

    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", supports_bf16)
    assert devices.choose_dtype(torch.device("cuda:0"), "auto") == expected
    assert devices.choose_dtype(torch.device("cpu"), "auto") == "f32"
