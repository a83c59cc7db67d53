"""Tests what the Rust tests can't see: on which device tensors are, which shortcuts are used, and what is saved."""

import sys
from pathlib import Path

import pytest
import torch
import transformers
from torch.utils import _pytree
from torch.utils._python_dispatch import TorchDispatchMode, return_and_correct_aliasing
from transformers import cache_utils

sys.path[:0] = [str(Path(__file__).parents[1] / "src"), str(Path(__file__).parent)]

import make_models
import perturbations
from runner import adapters, calls, devices, loading, probe
from runner.sampling import Batching

FULL = {"temperature": 1.0, "top_p": 1.0, "top_k": 0, "min_p": 0.0}
TRUNCATED = {"temperature": 0.7, "top_p": 0.9, "top_k": 20, "min_p": 0.01}
# Two completions share a prompt of eight tokens.
ROWS = {
    "tokens": list(range(3, 15)),
    "positions": [*range(10), 8, 9],
    "segments": [[0, 8, []], [8, 2, [[0, 8]]], [10, 2, [[0, 8]]]],
}
# In older versions of transformers, each recurrent model has a class of its own for its cache.
HAS_RECURRENT_CACHE_LAYERS = hasattr(cache_utils, "LinearAttentionLayer")
# The simulated GPU takes the name of a device that every build of PyTorch knows.
GPU = torch.device("meta")


class GpuTensor(torch.Tensor):
    """A tensor that claims to be on another device. Unlike a fake tensor it has values, which models branch on."""

    @staticmethod
    def __new__(cls, values):
        return torch.Tensor._make_wrapper_subclass(
            cls, values.shape, values.stride(), values.storage_offset(), dtype=values.dtype, device=GPU
        )

    def __init__(self, values):
        self.host = values

    def tolist(self):
        return self.host.tolist()

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        return SimulatedGpu.__torch_dispatch__(None, func, types, args, kwargs)


class SimulatedGpu(TorchDispatchMode):
    """Computes on the CPU, and fails where a GPU would: on operands of two devices, and on f64, which Apple's lacks."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        tensors = [leaf for leaf in _pytree.tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        on_gpu = [isinstance(tensor, GpuTensor) for tensor in tensors if tensor.dim() or isinstance(tensor, GpuTensor)]
        assert len(set(on_gpu)) < 2 or func is torch.ops.aten.copy_.default, f"{func} has operands on two devices"
        host_args, host_kwargs = _pytree.tree_map_only(GpuTensor, lambda tensor: tensor.host, (args, kwargs))
        is_for_gpu = any(on_gpu)
        if kwargs.get("device") is not None:
            is_for_gpu, host_kwargs = kwargs["device"] == GPU, {**host_kwargs, "device": torch.device("cpu")}
        result = func(*host_args, **host_kwargs)
        if not is_for_gpu:
            return result
        assert all(getattr(leaf, "dtype", None) != torch.float64 for leaf in _pytree.tree_leaves(result)), func
        result = _pytree.tree_map_only(torch.Tensor, GpuTensor, result)
        return return_and_correct_aliasing(func, args, kwargs, result) if any(on_gpu) else result


def loaded(family, folder, dtype="f32"):
    if family not in transformers.CONFIG_MAPPING:
        pytest.skip(f"transformers {transformers.__version__} doesn't have {family}")
    options = make_models.KNOWN[family] if family in make_models.KNOWN else make_models.UNKNOWN[family][0]
    make_models.make_model(family, options, folder)
    runner = calls.Calls()
    return runner, runner.load(str(folder), "cpu", dtype, threads=1)


def send(runner, values):
    runner.payload = bytearray(values.numpy().tobytes())


def add_adapter(runner, folder):
    targets = loading.describe(str(folder))["linears"]
    count = sum(4 * (target["inner"] + target["outer"]) for target in targets)
    send(runner, 0.05 * torch.randn(count, generator=torch.Generator().manual_seed(0)))
    runner.add_adapter(0, targets, rank=4, scale=2.0)
    return targets


def every_call(runner):
    """Returns the results of sampling and training with the adapter 0."""
    results = []
    send(runner, torch.full((2, 7), 0x55555555, dtype=torch.int32))
    sampling = [[FULL, 0.3], [TRUNCATED, 0.6]]
    runner.sampler.add_prompts({1: [3, 4, 5], 2: [6, 7]})
    results.append(runner.first_tokens([1, 2], sampling))
    results.append(runner.advance(9, 0, [[5, [8, 9]]], [[3, 1, [10]], [4, 2, [11]]], sampling))
    results.append(runner.advance(9, 0, [], [[6, 5, [12]], [4, 2, [13]]], sampling))
    results.append(runner.advance(9, None, [[7, [3]]], [[6, 5, [14, 15]]], None))
    for saved_layers in (0, 2):
        runner.forward(10, 0, ROWS, 0.0, 1, saved_layers)
        send(runner, torch.full((2, 7), 0x55555555, dtype=torch.int32))
        results += [runner.log_probs(10, [7, 11], [4, 6], TRUNCATED), runner.logits(10, 3, 2)]
        send(runner, torch.tensor([1.0, -0.5]))
        runner.backward(11, 10)
        send(runner, torch.ones(len(runner.read_gradients(11))))
        runner.write_gradients(12)
        runner.add_gradients(11, 12)
        results.append(runner.read_gradients(11))
    return [torch.from_numpy(devices.to_host(result)) for result in results]


@pytest.mark.parametrize(("family", "dtype"), [("llama", "f32"), ("gemma2", "f32"), ("lfm2", "f32"), ("llama", "f16")])
def test_every_tensor_is_on_the_models_device(family, dtype, tmp_path, monkeypatch):
    on_cpu, _ = loaded(family, tmp_path, dtype)
    add_adapter(on_cpu, tmp_path)
    expected = every_call(on_cpu)

    runner, _ = loaded(family, tmp_path, dtype)
    targets = add_adapter(runner, tmp_path)
    # PyTorch treats `meta` specially in these three places.
    tensor = torch.tensor
    monkeypatch.setattr(torch, "tensor", lambda values, device=None, **options: tensor(values, **options).to(device))
    monkeypatch.setattr(torch.__future__, "_overwrite_module_params_on_conversion", True)
    monkeypatch.setattr(torch, "is_autocast_enabled", lambda *_: False)
    values = torch.cat([parameter.detach().flatten() for parameter in runner.objects[0].parameters])
    with SimulatedGpu():
        runner.policy.model.to(GPU)
        runner.policy.device = GPU
        send(runner, values)
        runner.add_adapter(0, targets, rank=4, scale=2.0)
        found = every_call(runner)
        with pytest.raises(AssertionError, match="two devices"):
            runner.policy.run(torch.tensor([[1, 2]]))
    tolerance = 1e-4 if dtype == "f32" else 2e-2
    for one, other in zip(found, expected, strict=True):
        torch.testing.assert_close(one, other, atol=tolerance, rtol=tolerance)


@pytest.mark.parametrize("dtype", ["f32", "bf16", "f16"])
@pytest.mark.parametrize(
    ("family", "batching", "can_pack"),
    [
        ("llama", "static", True),
        ("mixtral", "static", True),
        ("gemma3_text", "static", True),
        ("qwen3_5_text", "merged", False),
        ("lfm2", "merged" if HAS_RECURRENT_CACHE_LAYERS else "separate", False),
        ("bloom", "merged", False),
    ],
)
def test_the_probe_allows_exactly_the_shortcuts_that_are_correct(family, batching, can_pack, dtype, tmp_path):
    runner, about = loaded(family, tmp_path, dtype)
    assert (about["batching"], about["can_pack"]) == (batching, can_pack)
    assert len(about["warnings"]) == list(Batching).index(Batching(batching)) + (not can_pack)
    add_adapter(runner, tmp_path)
    assert all(result.isfinite().all() for result in every_call(runner))


def test_a_prompt_is_computed_once_for_its_group(tmp_path):
    runner, _ = loaded("llama", tmp_path)
    counts = []
    runner.policy.model.get_input_embeddings().register_forward_hook(
        lambda _, inputs, __: counts.append(inputs[0].numel())
    )
    runner.advance(9, None, [[1, list(range(3, 23))]], [], [])
    runner.advance(9, None, [], [[sequence, 1, [5]] for sequence in (2, 3, 4)], [[FULL, 0.5]] * 3)
    runner.forward(10, None, ROWS, 0.0, 1, None)
    assert counts == [20, 3, 12]
    runner.release([1, 2, 3, 4, 10])
    assert not (runner.sampler.running or runner.sampler.prompts or runner.sampler.texts) and len(runner.objects) == 1


def test_checkpointing_saves_less_and_changes_no_gradient_even_with_dropout(tmp_path):
    runner, _ = loaded("llama", tmp_path)
    add_adapter(runner, tmp_path)
    saved_values, gradients = [], []
    for saved_layers, seed in ((2, 1), (0, 1), (0, 2)):
        saved = []
        with torch.autograd.graph.saved_tensors_hooks(
            lambda tensor, saved=saved: saved.append(tensor) or tensor, lambda x: x
        ):
            runner.forward(10, 0, ROWS, 0.5, seed, saved_layers)
        saved_values.append(sum(tensor.numel() for tensor in saved if not isinstance(tensor, torch.nn.Parameter)))
        runner.payload = bytearray()
        runner.log_probs(10, [7, 11], [4, 6], FULL)
        # A worker in the same process may sample in between.
        runner.advance(9, None, [[1, [3, 4]]], [], [])
        send(runner, torch.tensor([1.0, -0.5]))
        runner.backward(11, 10)
        gradients.append(runner.read_gradients(11))
    assert saved_values[1] < saved_values[0] / 5
    assert torch.equal(gradients[0], gradients[1]) and not torch.allclose(gradients[1], gradients[2])


def test_a_gpu_without_bf16_refuses_it(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "Tesla T4")
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: including_emulation)
    with pytest.raises(devices.Refusal, match="Tesla T4"):
        devices.choose_dtype(torch.device("cuda:0"), "bf16")


def test_a_tensor_that_no_buffer_of_mps_can_hold_is_a_lack_of_memory():
    assert devices.is_out_of_memory(RuntimeError("Invalid buffer size: 14.40 GB"))


@pytest.fixture(scope="module")
def sensitive_policy(tmp_path_factory):
    """Large weights make this model amplify rounding, as special tokens do in a real one."""
    folder = tmp_path_factory.mktemp("sensitive")
    make_models.make_model("llama", {"initializer_range": 0.3, "num_hidden_layers": 6}, folder)
    runner = calls.Calls()
    runner.load(str(folder), "cpu", "bf16", threads=1)
    return runner.policy


@pytest.mark.parametrize("perturbation", perturbations.PERTURBATIONS)
def test_rounding_costs_no_shortcut(perturbation, sensitive_policy, monkeypatch):
    # A real model amplifies rounding so much that no tolerance in bf16 is safe.
    monkeypatch.setitem(probe.TOLERANCES, torch.bfloat16, 0.0)
    with perturbations.PERTURBATIONS[perturbation]():
        abilities = probe.probe(sensitive_policy)
    assert abilities.warnings == [] and abilities.batching is next(iter(Batching)) and abilities.max_packed
    assert {weight.dtype for weight in sensitive_policy.model.parameters()} == {torch.bfloat16}


@pytest.mark.parametrize("dtype", ["f32", "bf16"])
def test_a_model_that_is_not_causal_is_refused(dtype, tmp_path):
    make_models.make_model("bert", {"is_decoder": False}, tmp_path)
    with pytest.raises(devices.Refusal, match="no causal language model"):
        calls.Calls().load(str(tmp_path), "cpu", dtype, threads=1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_kernel_that_lacks_one_type_costs_a_shortcut_with_a_warning(dtype, sensitive_policy, monkeypatch):
    def attention(query, *arguments, attn_mask=None, **options):
        if attn_mask is not None and query.shape[0] == 1 and query.shape[2] > 1 and query.dtype is dtype:
            raise NotImplementedError("no kernel for masks")
        return original(query, *arguments, attn_mask=attn_mask, **options)

    original = torch.nn.functional.scaled_dot_product_attention
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", attention)
    abilities = probe.probe(sensitive_policy)
    assert abilities.max_packed == 0
    assert abilities.warnings[-1] == f"{probe.WITHOUT_PACKING} (NotImplementedError: no kernel for masks)"


def test_a_model_that_runs_only_in_bf16_is_probed_in_bf16(tmp_path):
    def require_bf16(_, inputs):
        assert inputs[0].dtype is torch.bfloat16

    runner, _ = loaded("llama", tmp_path, "bf16")
    runner.policy.model.model.norm.register_forward_pre_hook(require_bf16)
    assert probe.probe(runner.policy).warnings == []


def lora_layer(kind):
    """Returns a layer in bf16, and the A and B of an update that is far below the spacing of its outputs."""
    torch.manual_seed(0)
    base = transformers.Conv1D(96, 64) if kind == "conv1d" else torch.nn.Linear(64, 96, bias=kind == "bias")
    for parameter in base.parameters():
        torch.nn.init.normal_(parameter, std=0.125 if parameter.dim() == 2 else 1.0)
    layer = adapters.FusedLoraLinear(base.bfloat16().requires_grad_(False))
    layer.reserve(4)
    return layer, torch.nn.Parameter(torch.randn(4, 64) / 8), torch.nn.Parameter(torch.randn(96, 4) * 1e-4)


def slope(found, expected):
    return float((found.detach().float() * expected).sum() / expected.square().sum())


@pytest.mark.parametrize("perturbation", ["unchanged", "bias_after_rounding", "partial_sums_in_bf16"])
@pytest.mark.parametrize("kind", ["plain", "bias", "conv1d"])
@pytest.mark.parametrize("is_training", [False, True])
def test_a_small_update_survives_bf16(is_training, kind, perturbation):
    layer, a, b = lora_layer(kind)
    x = torch.randn(2, 1024, 64).bfloat16()
    with perturbations.PERTURBATIONS[perturbation](), torch.set_grad_enabled(is_training):
        without = layer(x)
        layer.activate(adapters.LoraWeights(a, b, 2.0), 0.0)
        change = layer(x).float() - without.float()
    assert slope(change, 2.0 * x.float() @ a.detach().T @ b.detach().T) == pytest.approx(1, abs=0.1)


def test_a_small_step_from_an_adapter_in_bf16_survives():
    torch.manual_seed(0)
    saved, step = torch.randn(256, 256).bfloat16().float(), 2e-4 * torch.randn(256, 256)
    before, after = (adapters.LoraWeights(values, values, 2.0) for values in (saved, saved * (1 + step)))
    for matrix, factor in enumerate((adapters.OFF_GRID, 2.0 / adapters.OFF_GRID)):
        change = after.rounded(torch.bfloat16)[matrix].float() - before.rounded(torch.bfloat16)[matrix].float()
        assert slope(change, factor * saved * step) == pytest.approx(1, abs=0.25)


@pytest.mark.parametrize("kind", ["bias", "conv1d"])
def test_the_fused_layer_has_the_gradients_of_the_plain_one_with_dropout(kind):
    fused, a, b = lora_layer(kind)
    plain = adapters.LoraLinear(lora_layer(kind)[0].base)
    plain.base.weight = torch.nn.Parameter(fused.weight.clone(), requires_grad=False)
    x, output_grad = torch.randn(2, 5, 64, requires_grad=True), torch.randn(2, 5, 96)
    results = []
    for layer in (fused.float(), plain.float()):
        layer.activate(adapters.LoraWeights(a, b, 3000.0), 0.5)
        torch.manual_seed(1)
        # Some models change the output of a layer in place.
        output = layer(x).mul_(2)
        # Another adapter, even of a higher rank, may be used before the backward pass.
        layer.reserve(16)
        layer.activate(None, 0.0)
        results.append([output, *torch.autograd.grad(output, [x, a, b], output_grad)])
    for found, expected in zip(*results, strict=True):
        assert (found - expected).norm() < 1e-5 * expected.norm()


@torch.no_grad()
def test_one_compiled_graph_serves_all_adapters():
    layer, a, b = lora_layer("bias")
    graphs = []
    compiled = torch.compile(layer, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph)
    x = torch.randn(3, 1, 64).bfloat16()
    outputs = []
    for lora in (None, adapters.LoraWeights(a, b, 500.0), adapters.LoraWeights(a[:2], b[:, :2], 900.0), None):
        layer.activate(lora, 0.0)
        outputs.append(compiled(x))
        assert torch.equal(outputs[-1], layer(x))
    assert len(graphs) == 1
    assert [torch.equal(output, outputs[0]) for output in outputs] == [True, False, False, True]
