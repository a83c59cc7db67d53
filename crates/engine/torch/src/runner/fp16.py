"""Keeps values within the narrow range of fp16, which ends at 65,504 and loses precision below 6e-5."""

import torch

# The largest gradient of a logit is scaled to this. The gradients of improbable tokens then don't underflow.
HEAD_SCALE = 2.0**10
# The loss scale is the largest gradient of the decoder's output. Below the minimum, too many others would underflow.
MAX_LOSS_SCALE = 2.0**10
MIN_LOSS_SCALE = 2.0**-4
BACKOFF_FACTOR = 4
# The loss scale doubles after this many backward passes without an overflow.
GROWTH_INTERVAL = 100
# Dividing by a smaller magnitude could overflow in f32.
MIN_MAGNITUDE = 1e-20


class Overflow(Exception):
    """The model can't compute this in fp16. `calls.py` loads it in f32, and repeats the call."""


def is_finite(values: torch.Tensor) -> bool:
    """A sum reads the values only once, and no finite values of fp16 make it overflow in f32."""
    return bool(values.detach().sum(dtype=torch.float32).isfinite())


def magnitude(values: torch.Tensor) -> float:
    """Returns the largest absolute value, or a tiny one by which zeros can be divided."""
    if values.numel() == 0:
        return MIN_MAGNITUDE
    return max(float(values.abs().max()), MIN_MAGNITUDE)


class LossScale:
    """Dynamic loss scaling, as in PyTorch's `GradScaler`, except that a pass which overflows is repeated, not skipped.

    Each backward pass divides its own result by the scale. So micro-batches and ranks needn't agree on one.
    """

    def __init__(self) -> None:
        self.value = MAX_LOSS_SCALE
        self.finite_passes = 0

    def back_off(self) -> None:
        if self.value <= MIN_LOSS_SCALE:
            raise Overflow
        self.value = max(self.value / BACKOFF_FACTOR, MIN_LOSS_SCALE)
        self.finite_passes = 0

    def count_finite_pass(self) -> None:
        self.finite_passes += 1
        if self.finite_passes % GROWTH_INTERVAL == 0:
            self.value = min(2 * self.value, MAX_LOSS_SCALE)
