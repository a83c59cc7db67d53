"""The calls that Rust can make. `crates/engine/model/src/torch/` is the other side of each.

Rust numbers the objects that it creates here, and says when it has dropped them. A call gets its JSON arguments by
name, and binary data in `payload`. It returns either a JSON value or a tensor.

If a call overflows in fp16, the model is loaded in f32 and the call is repeated, so Rust never gets its result.
"""

import contextlib
import gc
from collections.abc import Callable
from typing import Any, TypeVar

import torch

from . import coverage, devices, loading, progress
from .adapters import Adapter
from .distribution import Distribution, unpack_masks
from .fp16 import Overflow
from .graphs import default_acceleration, reporting
from .policy import Policy
from .probe import Abilities, probe
from .sampling import Continuation, Sampler
from .top_k import TopK
from .training import Pass, PassInputs, Rows, Segment, Targets, saved_score_bytes

Result = TypeVar("Result")


class Calls:
    # `load` sets these.
    folder: str
    config: dict[str, Any] | None
    device: torch.device
    loaded: dict[str, Any]
    policy: Policy
    abilities: Abilities
    sampler: Sampler
    # These concern only training, so the first backward pass reports them.
    training_warnings: list[str]
    # The layers of adapters that have had a backward pass.
    trained_layers: set[str]

    def __init__(self, report_progress: Callable[[], None] = lambda: None) -> None:
        self.report_progress = report_progress
        # These are the adapters, training passes and gradients. Sequences are in the sampler.
        self.objects: dict[int | None, Any] = {None: None}
        self.payload = bytearray()
        self.warnings: list[str] = []
        self.warnings_taken = 0

    def release(self, ids: list[int]) -> None:
        for released in ids:
            self.objects.pop(released, None)
        if ids:
            self.sampler.release(ids)

    def _payload(self, dtype: torch.dtype) -> torch.Tensor:
        values = torch.frombuffer(self.payload, dtype=dtype) if self.payload else torch.empty(0, dtype=dtype)
        return values.to(self.policy.device)

    def _masks(self, rows: int) -> torch.Tensor | None:
        if not self.payload:
            return None
        return self.policy.upload(torch.frombuffer(self.payload, dtype=torch.int32)).view(rows, -1)

    def list_devices(self) -> list[list[str]]:
        return [[name, devices.model_name(torch.device(name))] for name in devices.available()]

    def check_device(self, device: str) -> None:
        devices.open_device(device)

    def describe(self, folder: str) -> dict[str, Any]:
        return loading.describe(folder)

    def set_threads(self, threads: int) -> None:
        torch.set_num_threads(threads)

    def load(
        self, folder: str, device: str, dtype: str, threads: int, config: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        """`config` replaces the content of the folder's `config.json`."""
        self.set_threads(threads)
        self.folder = folder
        self.config = config
        self.device = devices.open_device(device)
        with contextlib.suppress(Overflow):
            self._load(devices.choose_dtype(self.device, dtype))
            return {**self.loaded, "warnings": self.take_warnings()}

        self._load_in_f32("at load", [])
        return {**self.loaded, "warnings": self.take_warnings()}

    def _load(self, dtype: str) -> None:
        self.policy = Policy(loading.load_model(self.folder, self.device, dtype, self.config), self.device)
        self.abilities = probe(self.policy)
        self.policy.score_bytes = saved_score_bytes(self.policy, self.abilities.max_packed)
        progress.watch(self.policy, self.report_progress)
        acceleration = default_acceleration(self.device, self.report_progress)
        self.sampler = Sampler(self.policy, self.abilities.batching, acceleration)
        self.sampler.try_acceleration()
        self.warnings += self.abilities.warnings
        self.training_warnings = coverage.coverage_warnings(self.policy)
        self.trained_layers = set()
        self.loaded = {
            "dtype": dtype,
            "batching": self.abilities.batching.value,
            "can_pack": self.abilities.max_packed > 0,
            "activation_bytes": self.abilities.activation_bytes,
            "weight_bytes": sum(weight.nbytes for weight in self.policy.model.parameters()),
            "memory": self.memory(),
        }

    def _load_in_f32(self, when: str, adapters: list[Adapter]) -> None:
        """Frees the model in fp16 first, because both may not fit. The caller must hold no reference to it."""
        vars(self).pop("sampler", None)
        del self.policy
        torch.compiler.reset()
        gc.collect()
        devices.memory(self.device)

        overflow = f"the model overflows in fp16 ({when})"
        try:
            with reporting(self.report_progress):
                self._load("f32")
            for adapter in adapters:
                self.policy.adapters.reserve(adapter)
        except Exception as error:
            if devices.is_out_of_memory(error):
                raise devices.ModelLost(
                    f"{overflow}, and {self.device} has too little memory for it in f32. "
                    "Use another model, or a GPU with bf16 or more memory"
                ) from error
            raise devices.ModelLost(f"{overflow}, and loading it in f32 has failed: {error}") from error
        self.warnings.append(
            f"{overflow}, so {self.device} now computes it in f32, which takes twice the memory and is slower on a "
            'GPU. A new run with model.dtype = "f32" plans for that from the start'
        )

    def _switch_to_f32(self, when: str) -> None:
        """Keeps all of Rust's objects. Sequences are prefilled, and passes computed, again when they are next used."""
        self._discard_activations()
        adapters = [one for one in self.objects.values() if isinstance(one, Adapter)]
        adapters += [one.adapter for one in self.objects.values() if isinstance(one, PassInputs) and one.adapter]
        texts, first_logits = self.sampler.texts, self.sampler.first_logits()
        self.warnings += self.sampler.warnings

        self._load_in_f32(when, adapters)
        self.sampler.take_over(texts, first_logits)

    def _discard_activations(self) -> None:
        for id, one in self.objects.items():
            if isinstance(one, Pass):
                self.objects[id] = one.inputs
        # The number of layers whose activations fit was planned for fp16.
        for one in self.objects.values():
            if isinstance(one, PassInputs) and one.saved_layers is not None:
                one.saved_layers = 0

    def _with_pass(self, id: int, use: Callable[[Pass], Result]) -> Result:
        """Calls `use` with a training pass, and after an overflow again with the same pass in f32."""
        with contextlib.suppress(Overflow):
            return use(self._computed_pass(id))

        self._switch_to_f32("in a training pass")
        return use(self._computed_pass(id))

    def _computed_pass(self, id: int) -> Pass:
        if isinstance(self.objects[id], PassInputs):
            self.objects[id] = Pass(self.policy, self.objects[id], self.abilities.max_packed)
        return self.objects[id]

    def loaded_model(self) -> dict[str, Any]:
        return self.loaded

    def memory(self) -> dict[str, int] | None:
        return devices.memory(self.policy.device)

    def preempt_sequences(self) -> None:
        self.sampler.preempt_all()

    def score_bytes(self) -> int:
        return self.policy.score_bytes

    def take_warnings(self) -> list[str]:
        """Returns each warning only once, although a model that is loaded again repeats its own."""
        self.warnings += self.sampler.warnings
        self.sampler.warnings.clear()
        distinct = list(dict.fromkeys(self.warnings))
        taken = distinct[self.warnings_taken :]
        self.warnings_taken = len(distinct)
        return taken

    def add_adapter(self, id: int, targets: list[dict[str, Any]], rank: int, scale: float) -> None:
        self.sampler.weights_may_move()
        self.objects[id] = self.policy.adapters.add(targets, rank, scale, self._payload(torch.float32))

    @torch.no_grad()
    def advance(
        self, engine: int, adapter: int | None, prompts: list[Any], sequences: list[Any], sampling: list[Any] | None
    ) -> torch.Tensor:
        """Returns the next token of each sequence, or without `sampling` the logits of prompts and sequences."""
        continuations = [Continuation(*sequence) for sequence in sequences]
        with contextlib.suppress(Overflow):
            return self._advance(engine, adapter, dict(prompts), continuations, sampling)

        self._switch_to_f32("in sampling")
        # The sampler has already appended the new tokens.
        continuations = [Continuation(one.id, one.prompt, []) for one in continuations]
        return self._advance(engine, adapter, dict(prompts), continuations, sampling)

    def _advance(
        self,
        engine: int,
        adapter: int | None,
        prompts: dict[int, list[int]],
        sequences: list[Continuation],
        sampling: list[Any] | None,
    ) -> torch.Tensor:
        self.policy.adapters.activate(self.objects[adapter])
        self.sampler.add_prompts(prompts)
        logits = [self.sampler.prompts[prompt].logits[None] for prompt in prompts]
        if sequences:
            logits.append(self.sampler.advance(engine, sequences))

        result = torch.empty(0)
        if sampling is None and logits:
            result = torch.cat(logits)
        elif sampling is not None and sequences:
            result = self._sample(logits[-1], sampling)

        # This waits for the device, so it comes after all kernels have been launched.
        for rows in logits:
            self.policy.check_overflow(rows)
        return result

    def first_tokens(self, prompts: list[int], sampling: list[Any]) -> torch.Tensor:
        return self._sample(torch.stack([self.sampler.prompts[prompt].logits for prompt in prompts]), sampling)

    def _sample(self, logits: torch.Tensor, sampling: list[Any]) -> torch.Tensor:
        """`sampling` has a distribution and a random number for each row."""
        masks = self._masks(len(sampling))
        uniforms = self.policy.tensor([uniform for _, uniform in sampling], torch.float32)
        rows_of: dict[Distribution, list[int]] = {}
        for row, (distribution, _) in enumerate(sampling):
            rows_of.setdefault(Distribution(**distribution), []).append(row)
        sampled = torch.empty(len(sampling), 2, device=logits.device)
        for distribution, own in rows_of.items():
            rows = self.policy.tensor(own)
            allowed = None if masks is None else unpack_masks(masks.index_select(0, rows), logits.shape[1])
            own_logits, own_uniforms = logits.index_select(0, rows), uniforms.index_select(0, rows)
            sampled.index_copy_(0, rows, distribution.sample(own_logits, allowed, own_uniforms))
        return sampled

    def forward(
        self, id: int, adapter: int | None, rows: dict[str, Any], dropout: float, seed: int, saved_layers: int | None
    ) -> None:
        packed = Rows(rows["tokens"], rows["positions"], [Segment(*segment) for segment in rows["segments"]])
        self.objects[id] = PassInputs(packed, self.objects[adapter], dropout, seed, saved_layers)
        self._with_pass(id, lambda _: None)

    def log_probs(self, saved: int, rows: list[int], tokens: list[int], distribution: dict[str, Any]) -> torch.Tensor:
        tensor = self.policy.tensor
        targets = Targets(tensor(rows), tensor(tokens), self._masks(len(rows)), Distribution(**distribution))
        return self._with_pass(saved, lambda own: own.score(targets))

    def top_k_log_probs(
        self, saved: int, rows: list[int], tokens: list[int], distribution: dict[str, Any], top_k: dict[str, Any]
    ) -> torch.Tensor:
        """The payload has the k tokens of each target if they are given, and then any masks."""
        words = self._payload(torch.int32)
        given = None
        if top_k["has_tokens"]:
            count = len(rows) * top_k["k"]
            given, words = words[:count].view(len(rows), top_k["k"]).long(), words[count:]
        masks = words.view(len(rows), -1) if len(words) else None

        tensor = self.policy.tensor
        classes = TopK(top_k["k"], top_k["temperature"], given)
        targets = Targets(tensor(rows), tensor(tokens), masks, Distribution(**distribution), classes)
        return self._with_pass(saved, lambda own: own.score_top_k(targets))

    def logits(self, saved: int, first: int, count: int) -> torch.Tensor:
        return self._with_pass(saved, lambda own: own.logits(first, count))

    def backward(self, id: int, saved: int) -> None:
        logprob_grads = self._payload(torch.float32)
        self.objects[id] = self._with_pass(saved, lambda own: self._gradients(own, logprob_grads))
        del self.objects[saved]

    def _gradients(self, own: Pass, logprob_grads: torch.Tensor) -> torch.Tensor:
        adapter = own.inputs.adapter
        assert adapter is not None
        if not self.trained_layers.issuperset(adapter.weights):
            self.warnings += self.training_warnings + coverage.freeze_lost_layers(self.policy, list(adapter.weights))
            self.trained_layers.update(adapter.weights)
        coverage.check_trainable(self.policy, adapter)
        return own.backward(logprob_grads)

    def add_gradients(self, own: int, other: int) -> None:
        self.objects[own] += self.objects[other]

    def read_gradients(self, id: int) -> torch.Tensor:
        return self.objects[id]

    def write_gradients(self, id: int) -> None:
        self.objects[id] = self._payload(torch.float32)
