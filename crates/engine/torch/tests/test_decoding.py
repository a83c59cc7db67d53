"""Tests decoding on the preallocated cache, restoring after preemption, and the choice to pack a training pass."""

import collections
import gc
import random
import sys
import threading
from pathlib import Path

import pytest
import torch
import transformers
from torch._dynamo.testing import CompileCounterWithBackend
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils import _pytree
from torch.utils._python_dispatch import TorchDispatchMode

sys.path[:0] = [str(Path(__file__).parents[1] / "src"), str(Path(__file__).parent)]

import make_models
from runner import calls, devices, graphs, loading, probe, sampling, static_cache, training
from runner.graphs import Acceleration
from runner.policy import Policy
from runner.sampling import Batching, Continuation, Sampler
from runner.training import Rows, Segment

CPU, META = torch.device("cpu"), torch.device("meta")
DISTRIBUTION = {"temperature": 0.7, "top_p": 0.95, "top_k": 0, "min_p": 0.0}
# Together they have grouped heads, sliding windows, capped scores, sinks, experts, learned positions and shared KV.
FAMILIES = {
    "qwen2": {},
    "gemma3_text": make_models.WINDOW,
    "mistral": {"sliding_window": 70},
    "gemma2": {**make_models.WINDOW, "attn_logit_softcapping": 0.1, "attn_implementation": "eager"},
    "gpt_oss": {**make_models.WINDOW, "num_local_experts": 4, "num_experts_per_tok": 2},
    "gpt2": {},
    "gemma3n_text": {
        **make_models.WINDOW,
        "num_hidden_layers": 3,
        "layer_types": ["sliding_attention", "full_attention", "sliding_attention"],
        "num_kv_shared_layers": 1,
        "vocab_size_per_layer_input": make_models.VOCAB,
        "hidden_size_per_layer_input": 8,
        "activation_sparsity_pattern": [0.0] * 3,
    },
}


@pytest.fixture(autouse=True)
def inference():
    torch._dynamo.reset()
    with torch.no_grad():
        yield


def tiny_policy(family, **options):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **{**make_models.SIZES, **FAMILIES.get(family, {}), **options})
    return Policy(transformers.AutoModelForCausalLM.from_config(config), CPU)


def random_adapter(policy, targets, rank=4):
    count = sum(rank * (target["inner"] + target["outer"]) for target in targets)
    return policy.adapters.add(targets, rank, 2.0, 0.05 * torch.randn(count, device=policy.device))


class Engine:
    """Drives a sampler as Rust does, and checks its logits against the model's plain forward pass."""

    def __init__(self, sampler, number=0):
        self.sampler, self.number = sampler, number
        self.random = random.Random(number)
        self.next_id = 1000 * (number + 1)
        self.texts, self.prompts = {}, {}

    def tokens(self, count):
        return [self.random.randrange(3, make_models.VOCAB) for _ in range(count)]

    def start(self, length, count):
        prompt, text = self.next_id, self.tokens(length)
        self.sampler.add_prompts({prompt: text})
        ids = list(range(prompt + 1, prompt + 1 + count))
        for one in ids:
            self.texts[one], self.prompts[one] = list(text), prompt
        self.next_id += count + 1
        return ids

    def end(self, ids):
        self.sampler.release(ids)
        for one in ids:
            del self.texts[one]

    def step(self, chunks=None):
        """`chunks` has the number of tokens of each sequence that doesn't get exactly one."""
        counts = {one: (chunks or {}).get(one, 1) for one in self.random.sample(list(self.texts), len(self.texts))}
        sequences = [Continuation(one, self.prompts[one], self.tokens(count)) for one, count in counts.items() if count]
        for sequence in sequences:
            self.texts[sequence.id] += sequence.tokens
        logits = self.sampler.advance(self.number, sequences)
        return dict(zip([sequence.id for sequence in sequences], logits, strict=True))

    def checked_step(self, chunks=None):
        policy = self.sampler.policy
        for one, logits in self.step(chunks).items():
            expected = policy.model(input_ids=policy.tensor([self.texts[one]])).logits[0, -1]
            torch.testing.assert_close(logits, expected, atol=2e-4, rtol=2e-4)

    def shapes(self):
        return [batch.shape for batch in self.sampler.running[self.number].batches]


def continuous_batching(engine):
    """Sequences join and leave while the cache grows past a bucket and a sliding window, and then shrinks."""
    first = engine.start(58, 3)
    engine.checked_step()
    second = engine.start(4, 6)
    for _ in range(7):
        engine.step()
    engine.checked_step()

    engine.end([first[0], second[2]])
    third = engine.start(75, 1)
    engine.checked_step()
    engine.end(second[:2] + second[3:] + third)
    for _ in range(4):
        engine.step()
    engine.checked_step()


@pytest.mark.parametrize("acceleration", [None, Acceleration(captures=True)], ids=["exact", "bucketed"])
@pytest.mark.parametrize("family", FAMILIES)
def test_decoding_equals_the_plain_forward_pass(family, acceleration, monkeypatch):
    monkeypatch.setattr(graphs, "capture", lambda run: run)
    policy = tiny_policy(family)
    implementation = policy.model.config._attn_implementation
    continuous_batching(Engine(Sampler(policy, Batching.STATIC, acceleration)))
    assert policy.model.config._attn_implementation == implementation


@pytest.mark.parametrize(("family", "options"), [("bloom", {}), ("lfm2", make_models.KNOWN["lfm2"])])
def test_a_model_with_its_own_attention_or_a_recurrent_state_is_refused(family, options):
    with pytest.raises(TypeError):
        Sampler(tiny_policy(family, **options), Batching.STATIC).add_prompts({0: [3, 4]})


def test_a_model_that_computes_with_the_caches_length_decodes_without_padding():
    options = {"head_dim": 16, "intermediate_size_mlp": 96, "num_local_experts": 2, "no_rope_layers": [1, 0]}
    policy = tiny_policy("llama4_text", floor_scale=16, **options)
    continuous_batching(Engine(Sampler(policy, probe.probe(policy).batching)))


def test_padding_stays_within_the_engines_budget(monkeypatch):
    monkeypatch.setattr(static_cache, "SMALL_CACHE_BYTES", 0)
    engine = Engine(Sampler(tiny_policy("qwen2", max_position_embeddings=1024), Batching.STATIC))
    long = engine.start(500, 1)
    engine.start(40, 6)
    engine.checked_step()
    engine.start(45, 2)
    engine.checked_step()
    assert len(engine.shapes()) == 2
    assert sum(shape.positions for shape in engine.shapes()) <= 2 * sum(map(len, engine.texts.values()))

    engine.end(long)
    engine.checked_step()
    assert engine.shapes() == [static_cache.Shape(8, 64)]


def test_any_lengths_have_a_plan_within_the_budget():
    generator = random.Random(0)
    for _ in range(200):
        lengths = {one: int(2 ** generator.uniform(0, 15)) for one in range(generator.randint(1, 70))}
        budget = sum(map(static_cache.budget, lengths.values()))
        planned = static_cache.plan(lengths, budget)
        assert sum(shape.positions for shape, _ in planned) <= budget
        assert sorted(one for _, ids in planned for one in ids) == list(lengths)
        assert all(len(ids) <= shape.rows and lengths[one] <= shape.width for shape, ids in planned for one in ids)


def test_a_nan_in_a_row_does_not_reach_its_next_sequence():
    engine = Engine(Sampler(tiny_policy("qwen2"), Batching.STATIC))
    engine.start(30, 1)
    ended = engine.start(20, 1)
    engine.step()
    [batch] = engine.sampler.running[0].batches
    for tensor in batch.buffers.tensors:
        tensor[batch.ids.index(ended[0])] = torch.nan
    engine.end(ended)
    engine.start(5, 1)
    engine.checked_step()


def test_running_out_of_memory_frees_the_cache_and_sampling_goes_on():
    policy = tiny_policy("qwen2")
    engine = Engine(Sampler(policy, Batching.STATIC))
    ids = engine.start(10, 3)
    engine.step()

    def run_out(*_):
        raise torch.OutOfMemoryError("out of memory")

    with policy.layers[1].register_forward_hook(run_out), pytest.raises(torch.OutOfMemoryError):
        engine.step()
    assert not engine.sampler.running and policy.model.config._attn_implementation == "sdpa"
    engine.end(ids)
    engine.start(10, 2)
    engine.checked_step()


@pytest.mark.parametrize(
    ("family", "batching"),
    [("gemma3_text", Batching.STATIC), ("bloom", Batching.MERGED), ("lfm2", Batching.SEPARATE)],
)
def test_restoring_a_sequence_computes_each_token_once(family, batching):
    policy = tiny_policy(family, **(make_models.KNOWN["lfm2"] if family == "lfm2" else {}))
    engine = Engine(Sampler(policy, batching))
    if family == "lfm2" and not engine.sampler._state_takes_chunks:
        pytest.skip("this version of transformers continues a recurrent state only by one token")
    engine.start(6, 1)
    [restored] = engine.start(10, 1)

    counts = []
    with policy.model.get_input_embeddings().register_forward_hook(lambda _, ids, __: counts.append(ids[0].numel())):
        for chunk in (20, 20, 0, 20, 7):
            engine.step({restored: chunk})
    assert sum(counts) == 10 + 67 + 5
    engine.checked_step({restored: 2})
    engine.checked_step()
    assert not engine.sampler.restoring


def test_a_state_that_takes_no_chunks_is_recomputed_with_a_warning(monkeypatch):
    monkeypatch.setattr(sampling, "takes_chunks", lambda _: False)
    engine = Engine(Sampler(tiny_policy("lfm2", **make_models.KNOWN["lfm2"]), Batching.SEPARATE))
    [restored] = engine.start(10, 1)
    for chunk in (5, 5, 5, 1):
        engine.checked_step({restored: chunk})
    assert len(engine.sampler.warnings) == 1


class Traffic(TorchDispatchMode):
    """Counts what operations on the device allocate and copy, and how often the host would wait for it."""

    def __init__(self):
        super().__init__()
        self.largest = self.copied = 0
        self.waits = collections.Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        inputs = [leaf for leaf in _pytree.tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        if func is torch.ops.aten._local_scalar_dense.default and args[0].is_meta:
            self.waits["read"] += 1
            return False
        if func is torch.ops.aten._to_copy.default and args[0].is_meta and kwargs.get("device") == CPU:
            self.waits["download"] += 1
            return torch.zeros(args[0].shape)

        result = func(*args, **kwargs)
        outputs = [leaf for leaf in _pytree.tree_leaves(result) if isinstance(leaf, torch.Tensor) and leaf.is_meta]
        if outputs and not all(tensor.is_meta for tensor in inputs) and not kwargs.get("non_blocking"):
            self.waits["upload"] += 1
        if func is torch.ops.aten.copy_.default:
            self.copied += args[0].nbytes
        known = {id(tensor.untyped_storage()) for tensor in inputs}
        for tensor in outputs:
            # Only the logits have the vocabulary's size.
            if id(tensor.untyped_storage()) not in known and tensor.dim() > 2 and tensor.shape[-1] < 100_000:
                self.largest = max(self.largest, tensor.nbytes)
        return result


def test_a_step_at_the_papers_shapes_copies_no_cache_and_waits_once(monkeypatch):
    def fused(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
        return query.new_empty(*query.shape[:-1], value.shape[-1])

    # The device `meta` has neither a fused attention kernel nor autocast.
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", fused)
    monkeypatch.setattr(torch, "is_autocast_enabled", lambda *_: False)
    sizes = {"hidden_size": 1536, "intermediate_size": 8960, "num_attention_heads": 12, "num_key_value_heads": 2}
    with META:
        config = transformers.Qwen2Config(vocab_size=151936, num_hidden_layers=2, **sizes)
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    runner = calls.Calls()
    runner.policy = Policy(model, META)
    runner.sampler = Sampler(runner.policy, Batching.STATIC)
    runner.objects[0] = random_adapter(runner.policy, loading.adaptable_linears(model), rank=32)

    def step():
        sequences = [[100 + row, 1 + row // 4, [5]] for row in range(32)]
        devices.to_host(runner.advance(9, 0, [], sequences, [[DISTRIBUTION, 0.5]] * 32))

    with Traffic():
        runner.advance(9, 0, [[1 + prompt, [5] * (3800 + prompt)] for prompt in range(8)], [], [])
        step()
    with Traffic() as traffic:
        step()

    [batch] = runner.sampler.running[9].batches
    keys = batch.buffers.tensors[0]
    assert keys.shape == (32, 2, 4096, 128)
    assert traffic.largest < keys.nbytes / 100 and traffic.copied < 1000
    assert traffic.waits == {"download": 1}


def test_one_graph_serves_all_shapes_and_adapters(tmp_path, monkeypatch):
    monkeypatch.setattr(graphs, "STEPS_BEFORE_COMPILING", 0)
    make_models.make_model("qwen2", {}, tmp_path)
    runner = calls.Calls(lambda: print(end=""))
    runner.load(str(tmp_path), "cpu", "f32", threads=1)
    policy = runner.policy
    targets = loading.adaptable_linears(policy.model)
    adapters = [random_adapter(policy, targets), random_adapter(policy, targets), None]

    compiler = CompileCounterWithBackend("eager")
    sampler = Sampler(policy, Batching.STATIC, Acceleration(compiler))
    for number, adapter in enumerate(adapters):
        policy.adapters.activate(adapter)
        continuous_batching(Engine(sampler, number))
    assert sampler.warnings == []
    assert compiler.frame_count == 1


def test_training_between_decoding_steps_causes_no_compilation(monkeypatch, tmp_path):
    monkeypatch.setattr(graphs, "STEPS_BEFORE_COMPILING", 0)
    tiny_policy("qwen2").model.save_pretrained(tmp_path)
    runner = calls.Calls()
    runner.load(str(tmp_path), "cpu", "f32", 1)
    policy = runner.policy
    targets = loading.adaptable_linears(policy.model)
    compiler = runner.sampler.runner.compiler = CompileCounterWithBackend("eager")
    engine = Engine(runner.sampler)

    rows = {"tokens": [5] * 4, "positions": [0, 1, 2, 3], "segments": [[0, 4, []]]}
    for saved_layers in reversed(range(len(policy.layers) + 1)):
        runner.objects[0] = random_adapter(policy, targets)
        runner.payload = bytearray()
        with torch.enable_grad():
            # The reference model's pass comes first, as with a KL penalty.
            runner.forward(1, None, rows, 0.0, 1, None)
            runner.forward(1, 0, rows, 0.05, 1, saved_layers)
            runner.log_probs(1, [3], [5], DISTRIBUTION)
            runner.payload = bytearray(4)
            runner.backward(2, 1)

        runner.preempt_sequences()
        policy.adapters.activate(runner.objects[0])
        engine.start(5, 4)
        engine.checked_step()
        engine.checked_step()
    assert runner.sampler.warnings == []
    assert compiler.frame_count == 1


def test_checkpointing_keeps_a_forward_that_another_library_has_patched():
    policy = tiny_policy("qwen2")
    patched = policy.layers[0].forward = lambda hidden: hidden
    with policy.checkpointing(0):
        assert policy.layers[0].forward is not patched
    assert policy.layers[0].forward is patched


@pytest.mark.parametrize("batching", [Batching.STATIC, Batching.MERGED, Batching.SEPARATE])
def test_sequences_continue_after_the_learner_has_preempted_them(batching):
    engine = Engine(Sampler(tiny_policy("qwen2"), batching))
    first, *_ = engine.start(20, 3)
    engine.step()
    engine.step({first: 5})
    batch = engine.sampler.running[0].batches[0]
    tensors = batch.buffers.tensors if batching is Batching.STATIC else static_cache.cached_tensors(batch.cache)
    storages = [StorageWeakRef(tensor.untyped_storage()) for tensor in tensors]
    del batch, tensors

    engine.sampler.preempt_all()
    assert all(storage.expired() for storage in storages)
    engine.start(7, 2)
    for _ in range(3):
        engine.checked_step()
    assert sorted(engine.sampler.running[0].ids) == sorted(engine.texts)


def test_a_graph_is_captured_again_when_its_addresses_may_have_changed(monkeypatch):
    captures = []
    monkeypatch.setattr(graphs, "capture", lambda run: captures.append(run) or run)
    monkeypatch.setattr(graphs, "STEPS_BEFORE_CAPTURE", 1)
    runner = calls.Calls()
    runner.policy = tiny_policy("qwen2")
    runner.sampler = Sampler(runner.policy, Batching.STATIC, Acceleration(captures=True))
    engine = Engine(runner.sampler)

    def captures_after_steps():
        for _ in range(3):
            engine.step()
        return len(captures)

    ids = engine.start(50, 4)
    assert captures_after_steps() == 1
    engine.end(ids[:1])
    engine.start(20, 1)
    assert captures_after_steps() == 1
    engine.start(20, 1)
    assert captures_after_steps() == 2

    target = loading.adaptable_linears(runner.policy.model)[0]
    runner.payload = bytearray(4 * (target["inner"] + target["outer"]))
    runner.add_adapter(0, [target], rank=1, scale=1.0)
    assert captures_after_steps() == 3
    runner.policy.adapters.activate(runner.objects[0])
    assert captures_after_steps() == 4


def test_a_capture_that_runs_out_of_memory_is_skipped_for_that_cache(monkeypatch):
    attempts = []

    def without_memory(run):
        attempts.append(run)
        raise torch.OutOfMemoryError

    monkeypatch.setattr(graphs, "capture", without_memory)
    monkeypatch.setattr(graphs, "STEPS_BEFORE_CAPTURE", 1)
    engine = Engine(Sampler(tiny_policy("qwen2"), Batching.STATIC, Acceleration(captures=True)))
    engine.start(50, 4)
    for _ in range(5):
        engine.step()
    assert len(attempts) == 1


def test_the_first_adapter_frees_the_weights_that_it_replaces(tmp_path):
    make_models.make_model("qwen2", {}, tmp_path)
    runner = calls.Calls()
    runner.load(str(tmp_path), "cpu", "bf16", threads=1)
    target = loading.adaptable_linears(runner.policy.model)[0]
    original = StorageWeakRef(runner.policy.model.get_submodule(target["path"]).weight.untyped_storage())

    runner.payload = bytearray(4 * (target["inner"] + target["outer"]))
    runner.add_adapter(0, [target], rank=1, scale=1.0)
    gc.collect()
    assert original.expired()


def fail(*_):
    raise RuntimeError("it isn't supported")


def test_loading_warns_of_a_compiler_and_a_capture_that_fail(tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "default_acceleration", lambda *_: Acceleration(fail, captures=True))
    monkeypatch.setattr(graphs, "capture", fail)
    make_models.make_model("qwen2", {}, tmp_path)
    compiling, capturing = calls.Calls().load(str(tmp_path), "cpu", "f32", threads=1)["warnings"]
    assert "can't be compiled" in compiling and "it isn't supported" in compiling and "CUDA graph" in capturing


def test_a_step_that_can_be_neither_compiled_nor_captured_runs_eagerly_with_warnings(monkeypatch):
    monkeypatch.setattr(graphs, "STEPS_BEFORE_COMPILING", 2)
    monkeypatch.setattr(graphs, "STEPS_BEFORE_CAPTURE", 2)
    monkeypatch.setattr(graphs, "capture", fail)
    runner = calls.Calls()
    runner.sampler = Sampler(tiny_policy("qwen2"), Batching.STATIC, Acceleration(fail, captures=True))
    continuous_batching(Engine(runner.sampler))

    compiling, capturing = runner.take_warnings()
    assert "can't be compiled" in compiling and "CUDA graph" in capturing and "it isn't supported" in capturing
    assert runner.take_warnings() == []


def test_compiling_reports_progress(monkeypatch):
    monkeypatch.setattr(graphs, "PROGRESS_SECONDS", 0.001)
    reported = threading.Event()
    with graphs.reporting(reported.set):
        assert reported.wait(60)


def group(prompt, completions):
    segments, positions = [Segment(0, prompt, [])], list(range(prompt))
    for length in completions:
        segments.append(Segment(len(positions), length, [[0, prompt]]))
        positions += range(prompt, prompt + length)
    return Rows([3 + row % 100 for row in range(len(positions))], positions, segments)


@pytest.mark.parametrize(
    ("prompt", "completions", "is_cheaper"),
    [(256, [3584, 1244, 1144, 1144], False), (256, [3584] * 2, False), (256, [200] * 4, True), (3000, [50] * 8, True)],
)
def test_a_pass_is_packed_only_if_that_is_cheaper_with_attention(prompt, completions, is_cheaper):
    sizes = {"hidden_size": 1536, "intermediate_size": 8960, "num_attention_heads": 12}
    with META:
        policy = tiny_policy("qwen2", **sizes)
    assert training.is_packing_cheaper(policy, group(prompt, completions)) == is_cheaper


def test_texts_of_different_lengths_are_not_padded_to_the_longest():
    policy, rows = tiny_policy("qwen2"), group(8, [20, 200, 25, 190])
    assert training.Work.padded(rows).tokens == 2 * 208 + 2 * 33
    expected = training.packed_hidden(policy, rows)
    torch.testing.assert_close(training.padded_hidden(policy, rows), expected, atol=1e-4, rtol=1e-4)


def test_the_scores_that_unfused_attention_saves_are_measured():
    policy = tiny_policy("qwen2", num_key_value_heads=4)
    assert training.saved_score_bytes(policy, 256) == 0
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        # Each of two layers saves the probabilities of four heads in f32.
        assert training.saved_score_bytes(policy, 256) == 2 * 4 * 4
