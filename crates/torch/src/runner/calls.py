"""The calls that Rust can make. `crates/model/src/torch/` is the other side of each.

Rust numbers the objects that it creates here, and says when it has dropped them. A call gets its JSON arguments by
name, and binary data in `payload`. It returns either a JSON value or a tensor.
"""

from collections.abc import Callable
from typing import Any

import torch

from . import devices, loading, progress
from .distribution import Distribution, unpack_masks
from .graphs import default_acceleration
from .policy import Policy
from .probe import Abilities, probe
from .sampling import Continuation, Sampler
from .training import Pass, Rows, Segment, Targets, saved_score_bytes


class Calls:
    # `load` sets these.
    policy: Policy
    abilities: Abilities
    sampler: Sampler

    def __init__(self, report_progress: Callable[[], None] = lambda: None) -> None:
        self.report_progress = report_progress
        # These are the adapters, training passes and gradients. Sequences are in the sampler.
        self.objects: dict[int | None, Any] = {None: None}
        self.payload = bytearray()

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

    def load(self, folder: str, device: str, dtype: str, threads: int) -> dict[str, Any]:
        torch.set_num_threads(threads)
        opened = devices.open_device(device)
        dtype = devices.choose_dtype(opened, dtype)
        self.policy = Policy(loading.load_model(folder, opened, dtype), opened)
        self.abilities = probe(self.policy)
        self.policy.score_bytes = saved_score_bytes(self.policy, self.abilities.max_packed)
        progress.watch(self.policy, self.report_progress)
        acceleration = default_acceleration(opened, self.report_progress)
        self.sampler = Sampler(self.policy, self.abilities.batching, acceleration)
        self.sampler.try_acceleration()
        return {
            "dtype": dtype,
            "batching": self.abilities.batching.value,
            "can_pack": self.abilities.max_packed > 0,
            "warnings": self.abilities.warnings + self.take_sampling_warnings(),
            "activation_bytes": self.abilities.activation_bytes,
            "weight_bytes": sum(weight.nbytes for weight in self.policy.model.parameters()),
            "memory": self.memory(),
        }

    def memory(self) -> dict[str, int] | None:
        return devices.memory(self.policy.device)

    def preempt_sequences(self) -> None:
        self.sampler.preempt_all()

    def score_bytes(self) -> int:
        return self.policy.score_bytes

    def take_sampling_warnings(self) -> list[str]:
        taken = list(self.sampler.warnings)
        self.sampler.warnings.clear()
        return taken

    def add_adapter(self, id: int, targets: list[dict[str, Any]], rank: int, scale: float) -> None:
        self.sampler.weights_may_move()
        self.objects[id] = self.policy.adapters.add(targets, rank, scale, self._payload(torch.float32))

    @torch.no_grad()
    def advance(
        self, engine: int, adapter: int | None, prompts: list[Any], sequences: list[Any], sampling: list[Any] | None
    ) -> torch.Tensor:
        """Returns the next token of each sequence, or without `sampling` the logits of prompts and sequences."""
        self.policy.adapters.activate(self.objects[adapter])
        self.sampler.add_prompts(dict(prompts))
        logits = [self.sampler.prompts[prompt].logits[None] for prompt, _ in prompts if sampling is None]
        if sequences:
            logits.append(self.sampler.advance(engine, [Continuation(*sequence) for sequence in sequences]))
        if not logits:
            return torch.empty(0)
        return torch.cat(logits) if sampling is None else self._sample(logits[0], sampling)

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
        if dropout:
            torch.manual_seed(seed)
        packed = Rows(rows["tokens"], rows["positions"], [Segment(*segment) for segment in rows["segments"]])
        max_packed = self.abilities.max_packed
        self.objects[id] = Pass(self.policy, packed, self.objects[adapter], dropout, saved_layers, max_packed)

    def log_probs(self, saved: int, rows: list[int], tokens: list[int], distribution: dict[str, Any]) -> torch.Tensor:
        tensor = self.policy.tensor
        targets = Targets(tensor(rows), tensor(tokens), self._masks(len(rows)), Distribution(**distribution))
        return self.objects[saved].score(targets)

    @torch.no_grad()
    def logits(self, saved: int, first: int, count: int) -> torch.Tensor:
        return self.policy.logits(self.objects[saved].hidden[first : first + count])

    def backward(self, id: int, saved: int) -> None:
        self.objects[id] = self.objects.pop(saved).backward(self._payload(torch.float32))

    def add_gradients(self, own: int, other: int) -> None:
        self.objects[own] += self.objects[other]

    def read_gradients(self, id: int) -> torch.Tensor:
        return self.objects[id]

    def write_gradients(self, id: int) -> None:
        self.objects[id] = self._payload(torch.float32)
