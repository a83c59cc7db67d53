"""Imitates the arithmetic of GPUs on a CPU. Each perturbation changes only the rounding.

As a program, this loads a real model in bf16 under the named ones or under all, and fails if that costs a shortcut:

    python crates/engine/torch/tests/perturbations.py HuggingFaceTB/SmolLM2-135M-Instruct [NAME...]
"""

import contextlib
import functools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

sys.path.insert(0, str(Path(__file__).parents[1] / "src"))

from runner import loading, probe
from runner.policy import Policy

ATTENTION = functional.scaled_dot_product_attention
LINEAR = functional.linear


def attention_by_mask(*arguments: Any, **options: Any) -> torch.Tensor:
    """CUDA has another kernel for attention with a mask."""
    with contextlib.nullcontext() if options.get("attn_mask") is None else sdpa_kernel(SDPBackend.MATH):
        return ATTENTION(*arguments, **options)


def partial_sums(x: torch.Tensor, weight: torch.Tensor, parts: int) -> list[torch.Tensor]:
    pairs = zip(x.chunk(parts, -1), weight.chunk(parts, -1), strict=True)
    return [LINEAR(x_part.float(), weight_part.float()) for x_part, weight_part in pairs]


def linear_by_shape(x: torch.Tensor, weight: torch.Tensor, bias: Any = None, *, parts: int) -> torch.Tensor:
    """Sums in f32, in an order that depends on the number of rows. The probe's plain passes are summed whole."""
    is_plain_pass = x.shape[:-1].numel() in map(len, probe.TEXTS)
    sums = partial_sums(x, weight, 1 if is_plain_pass else parts)
    return sum(sums, 0 if bias is None else bias).to(x.dtype)


def linear_with_rounded_parts(x: torch.Tensor, weight: torch.Tensor, bias: Any = None) -> torch.Tensor:
    """cuBLAS may round the partial sums of a split matmul."""
    sums = [part.to(x.dtype).float() for part in partial_sums(x, weight, 2)]
    return sum(sums, 0 if bias is None else bias).to(x.dtype)


@contextlib.contextmanager
def bias_after_rounding() -> Iterator[None]:
    """A backend may compute the matmul and the addition as two operations."""

    def linear(x: torch.Tensor, weight: torch.Tensor, bias: Any = None) -> torch.Tensor:
        return LINEAR(x, weight) + (0 if bias is None else bias)

    with mock.patch.object(functional, "linear", linear), mock.patch.object(torch, "addmm", lambda c, a, b: a @ b + c):
        yield


def replacing(name: str, function: Any) -> Any:
    return functools.partial(mock.patch.object, functional, name, function)


# Each value makes a context manager.
PERTURBATIONS = {
    "unchanged": contextlib.nullcontext,
    "two_attention_kernels": replacing("scaled_dot_product_attention", attention_by_mask),
    "sums_in_2_parts": replacing("linear", functools.partial(linear_by_shape, parts=2)),
    "sums_in_3_parts": replacing("linear", functools.partial(linear_by_shape, parts=3)),
    "sums_in_4_parts": replacing("linear", functools.partial(linear_by_shape, parts=4)),
    "partial_sums_in_bf16": replacing("linear", linear_with_rounded_parts),
    "bias_after_rounding": bias_after_rounding,
}


def main() -> None:
    source, *names = sys.argv[1:]
    device = torch.device("cpu")
    policy = Policy(loading.load_model(source, device, "bf16"), device)
    for name in names or PERTURBATIONS:
        with PERTURBATIONS[name]():
            warnings = probe.probe(policy).warnings
        if warnings:
            sys.exit(f"{name}: {'; '.join(warnings)}")
        print(f"{name}: all shortcuts", flush=True)


if __name__ == "__main__":
    main()
