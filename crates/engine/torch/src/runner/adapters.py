"""Adds LoRA to the linear layers of a model, and switches between adapters.

PEFT adds the update to an output that is already rounded, so in bf16 a small update rounds away. `addmm` avoids that
only where a kernel happens to add before it rounds, and not together with a bias. Here the update is part of the base
matmul's own sum, whichever kernel computes it:

    x Wᵀ + x Aᵀ Bᵀ = [x, x Aᵀ] [W, B]ᵀ
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch.nn import functional
from transformers.pytorch_utils import Conv1D

from .devices import Refusal
from .loading import DTYPES, decoder_layers

# The fast matmul kernels of GPUs need rows whose length is a multiple of this.
RANK_ALIGNMENT = 8
# A is multiplied and B is divided by this before they are rounded. An adapter that was once saved in bf16 would
# otherwise round back to those values after each small step of the optimiser.
OFF_GRID = 2**0.5


@dataclass
class LoraWeights:
    # These are in f32. A is [rank, inner], and B is [outer, rank].
    a: torch.nn.Parameter
    b: torch.nn.Parameter
    scale: float

    def rounded(self, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns two matrices whose product is the scaled update."""
        factor = OFF_GRID / self._imbalance() if dtype is torch.float16 else OFF_GRID
        return (self.a * factor).to(dtype), (self.b * (self.scale / factor)).to(dtype)

    def _imbalance(self) -> torch.Tensor:
        """Returns the factor that gives A and B the same magnitude, if B is the smaller one and isn't zero.

        B starts at zero and grows by the learning rate, such as 1e-6, or 1e-8 during warm-up. fp16 has steps of 6e-8.
        """
        ratio = self.a.detach().abs().max() / (self.b.detach().abs().max() * self.scale)
        return ratio.nan_to_num(nan=1.0, posinf=1.0).clamp(min=1.0).sqrt()


class LoraLinear(torch.nn.Module):
    """Adds the update after rounding. This is for quantized weights, to which B can't be appended."""

    def __init__(self, base: Any) -> None:
        super().__init__()
        self.base = base
        self.in_features = base.nx if isinstance(base, Conv1D) else base.in_features
        self.out_features = base.nf if isinstance(base, Conv1D) else base.out_features
        self.lora: LoraWeights | None = None
        self.dropout = 0.0

    @property
    def weight(self) -> torch.Tensor:
        return self.base.weight

    @property
    def bias(self) -> torch.Tensor | None:
        return self.base.bias

    def reserve(self, rank: int) -> None:
        """Makes room for adapters of up to this rank."""

    def activate(self, lora: LoraWeights | None, dropout: float) -> None:
        self.lora, self.dropout = lora, dropout

    def dropped(self, x: torch.Tensor) -> torch.Tensor:
        return functional.dropout(x, self.dropout) if self.dropout else x

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.lora is None:
            return self.base(x)
        a, b = self.lora.rounded(x.dtype)
        return self.base(x) + functional.linear(functional.linear(self.dropped(x), a), b)


class FusedLoraLinear(LoraLinear):
    """Appends B to the base layer's weight, and `x Aᵀ` to its input.

    The active adapter is copied into tensors that keep their addresses, and zeros stand for no adapter. So one compiled
    graph serves all adapters, until one of a higher rank is added.
    """

    a: torch.Tensor

    def __init__(self, base: Any) -> None:
        super().__init__(base)
        # GPT-2's Conv1D is a linear layer with a transposed weight.
        self.input_dim = 0 if isinstance(base, Conv1D) else 1
        self.register_buffer("a", base.weight.new_zeros(0, self.in_features), persistent=False)

    @property
    def weight(self) -> torch.Tensor:
        return self.base.weight.narrow(self.input_dim, 0, self.in_features)

    def fused_weight(self) -> torch.Tensor:
        """Returns [W, B] with a row for each output."""
        return self.base.weight.movedim(self.input_dim, 1)

    def reserve(self, rank: int) -> None:
        rank += -rank % RANK_ALIGNMENT
        missing = rank - len(self.a)
        if missing <= 0:
            return

        padding = (0, 0, 0, missing) if self.input_dim == 0 else (0, missing)
        weight = functional.pad(self.base.weight, padding)
        self.a = functional.pad(self.a, (0, 0, 0, missing))
        self.base.weight = torch.nn.Parameter(weight, requires_grad=False)

    @torch.no_grad()
    def activate(self, lora: LoraWeights | None, dropout: float) -> None:
        super().activate(lora, dropout)
        own_b = self.fused_weight()[:, self.in_features :]
        if lora is None or len(lora.a) < len(self.a):
            self.a.zero_()
            own_b.zero_()
        if lora is not None:
            a, b = lora.rounded(self.a.dtype)
            self.a[: len(a)].copy_(a)
            own_b[:, : len(a)].copy_(b)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if not torch.is_grad_enabled() or self.lora is None:
            return self.base(torch.cat([x, functional.linear(self.dropped(x), self.a)], dim=-1))

        if self.a.dtype is torch.float16:
            return Fp16FusedMatmul.apply(x, self.dropped(x), self.lora.a, self.lora.b * self.lora.scale, self)

        a, b = self.lora.rounded(self.a.dtype)
        return FusedMatmul.apply(x, functional.linear(self.dropped(x), a), b, self)


class FusedMatmul(torch.autograd.Function):
    """Computes `x Wᵀ + hidden Bᵀ` with the layer's copy of B, and gives B its gradient without computing that of W."""

    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, hidden: torch.Tensor, b: torch.Tensor, linear: FusedLoraLinear
    ) -> torch.Tensor:
        ctx.save_for_backward(hidden, b)
        ctx.linear = linear
        padded = functional.pad(hidden, (0, len(linear.a) - b.shape[1]))
        # Autograd would forbid the model to change the result in place if it were a view.
        return linear.base(torch.cat([x, padded], dim=-1)).detach()

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, None]:
        hidden, b = ctx.saved_tensors
        x_grad = (grad @ ctx.linear.fused_weight())[..., : ctx.linear.in_features]
        b_grad = grad.reshape(-1, b.shape[0]).T @ hidden.reshape(-1, b.shape[1])
        return x_grad, grad @ b, b_grad, None


class Fp16FusedMatmul(torch.autograd.Function):
    """Computes `x Wᵀ + dropped Aᵀ Bᵀ` with the layer's copies in fp16, and the gradients of A and B in f32.

    No loss scale would fit both into fp16: that of A is proportional to a tiny B, and that of B sums over all tokens.
    """

    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, dropped: torch.Tensor, a: torch.Tensor, b: torch.Tensor, linear: FusedLoraLinear
    ) -> torch.Tensor:
        ctx.save_for_backward(dropped, a, b)
        ctx.linear = linear
        return linear.base(torch.cat([x, functional.linear(dropped, linear.a)], dim=-1)).detach()

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor, None]:
        dropped, a, b = ctx.saved_tensors
        x_grad = (grad @ ctx.linear.fused_weight())[..., : ctx.linear.in_features]

        inputs = dropped.reshape(-1, a.shape[1]).float()
        output_grad = grad.reshape(-1, b.shape[0]).float()
        hidden_grad = output_grad @ b
        dropped_grad = (hidden_grad @ a).to(dropped.dtype).view(dropped.shape)
        return x_grad, dropped_grad, hidden_grad.T @ inputs, output_grad.T @ (inputs @ a.T), None


@dataclass
class Adapter:
    # The keys are the layers' paths, so an adapter outlives a model that is loaded again.
    weights: dict[str, LoraWeights]
    # A and B of each layer.
    parameters: list[torch.nn.Parameter]


class Adapters:
    def __init__(self, model: Any) -> None:
        self.model = model
        self.layer_paths = list(decoder_layers(model))
        self.linears: dict[str, LoraLinear] = {}
        self.active: Adapter | None = None
        self.dropout = 0.0

    def add(self, targets: list[dict[str, Any]], rank: int, scale: float, values: torch.Tensor) -> Adapter:
        """`values` has A and B of each target."""
        shapes = [shape for target in targets for shape in ((rank, target["inner"]), (target["outer"], rank))]
        parts = values.split([rows * columns for rows, columns in shapes])
        parameters = [torch.nn.Parameter(part.view(shape)) for part, shape in zip(parts, shapes, strict=True)]

        weights = {}
        for target, a, b in zip(targets, parameters[::2], parameters[1::2], strict=True):
            weights[self._own_path(target["path"])] = LoraWeights(a, b, scale)
        adapter = Adapter(weights, parameters)
        self.reserve(adapter)
        return adapter

    def reserve(self, adapter: Adapter) -> None:
        """Makes room for an adapter in each of its layers."""
        for path, lora in adapter.weights.items():
            self._wrap(path).reserve(len(lora.a))

    def _wrap(self, path: str) -> LoraLinear:
        module = self.model.get_submodule(path)
        if isinstance(module, LoraLinear):
            return module
        if not isinstance(module, torch.nn.Linear | Conv1D):
            raise Refusal(f"`{path}` is no linear layer, so LoRA can't adapt it: change lora.target_modules")

        linear = FusedLoraLinear(module) if module.weight.dtype in DTYPES.values() else LoraLinear(module)
        parent, _, name = path.rpartition(".")
        setattr(self.model.get_submodule(parent), name, linear)
        self.linears[path] = linear
        return linear

    def _own_path(self, path: str) -> str:
        """The part before `layers` depends on whether transformers loads a model with its vision encoder."""
        if path.startswith(tuple(f"{layer}." for layer in self.layer_paths)):
            return path
        return self.layer_paths[0].partition("layers.")[0] + path[path.index("layers.") :]

    def activate(self, adapter: Adapter | None, dropout: float = 0.0) -> None:
        if adapter is self.active and dropout == self.dropout:
            return

        # If a copy fails halfway, the next call must not take either adapter for the active one.
        self.active = Adapter({}, [])
        weights = {} if adapter is None else adapter.weights
        for path, linear in self.linears.items():
            linear.activate(weights.get(path), dropout)
        self.active, self.dropout = adapter, dropout
