"""Reduces a distribution to k tokens and the rest, as `crates/engine/kernels/src/distribution/top_k.rs` does on a CPU."""

from dataclasses import dataclass

import torch

from .distribution import FORBIDDEN

# Losses treat all lower log-probs as equal to this one.
MIN_LOGPROB = -70.0


@dataclass
class TopK:
    k: int
    temperature: float
    # These are the tokens of each target, [targets, k]. They are None until the likeliest have been selected.
    tokens: torch.Tensor | None

    def scaled_logits(self, logits: torch.Tensor, allowed: torch.Tensor | None) -> torch.Tensor:
        logits = logits.float() / self.temperature
        return logits if allowed is None else logits.masked_fill(~allowed, FORBIDDEN)


def class_log_probs(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    """Returns the log-probs of `tokens`, followed by that of all others, [rows, k + 1]."""
    total = logits.logsumexp(-1, keepdim=True)
    # Subtracting from the total would lose a small rest to rounding.
    rest = logits.scatter(1, tokens, FORBIDDEN).logsumexp(-1, keepdim=True)

    # As in the other backends, the rest's gradient is divided by at least exp(MIN_LOGPROB).
    damping = (rest - total - MIN_LOGPROB).detach().clamp(max=0).exp()
    rest = rest.detach() + damping * (rest - rest.detach())
    return torch.cat([logits.gather(1, tokens), rest], 1) - total
