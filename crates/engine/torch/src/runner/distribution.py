"""Samples tokens and computes log-probs on the device, as `crates/engine/kernels/src/distribution.rs` does on a CPU."""

from dataclasses import dataclass

import torch

# The logit of a masked token is finite, so that its term of the entropy is 0 instead of NaN.
FORBIDDEN = -1e20


@dataclass(frozen=True)
class Distribution:
    temperature: float
    top_p: float
    top_k: int
    min_p: float

    def log_probs(
        self, logits: torch.Tensor, allowed: torch.Tensor | None, tokens: torch.Tensor | None
    ) -> torch.Tensor:
        """Returns the log-probs of the whole vocabulary. `tokens` are kept even if truncation would remove them."""
        logits = logits.float()
        if self.temperature not in (0, 1):
            logits = logits / self.temperature
        if allowed is not None:
            logits = logits.masked_fill(~allowed, FORBIDDEN)
        if self.temperature > 0 and (self.top_p < 1 or self.top_k > 0 or self.min_p > 0):
            removed = logits.detach() < self._cutoff(logits.detach())
            if tokens is not None:
                removed.scatter_(1, tokens[:, None], False)
            logits = logits.masked_fill(removed, FORBIDDEN)
        return logits.log_softmax(-1)

    def _cutoff(self, logits: torch.Tensor) -> torch.Tensor:
        """Returns the lowest logit of each row that min-p, top-k and top-p keep. Tied tokens stay together."""
        count = min(self.top_k or logits.shape[1], logits.shape[1])
        ranked = logits.topk(count).values
        weights = (ranked - ranked[:, :1]).exp()
        kept = weights >= self.min_p
        if self.top_p < 1:
            sums = (weights * kept).cumsum(-1)
            kept &= sums - weights < self.top_p * sums[:, -1:]
        return ranked.masked_fill(~kept, torch.inf).amin(-1, keepdim=True)

    def sample(self, logits: torch.Tensor, allowed: torch.Tensor | None, uniforms: torch.Tensor) -> torch.Tensor:
        """Returns each row's token and its log-prob, [rows, 2]. It samples by inverse CDF in the order of ids."""
        log_probs = self.log_probs(logits, allowed, None)
        tokens = log_probs.argmax(-1)
        if self.temperature > 0:
            probs = log_probs.exp()
            sums = probs.cumsum(-1)
            # Rounding can put the goal on an impossible token or after the last one. Neither may be chosen.
            reached = (sums > uniforms[:, None] * sums[:, -1:]) & (probs > 0)
            tokens = torch.where(reached.any(-1), reached.byte().argmax(-1), tokens)
        # A vocabulary has at most 2^24 tokens, so their ids are exact in f32.
        return torch.stack([tokens.float(), log_probs.gather(1, tokens[:, None])[:, 0]], 1)


def unpack_masks(words: torch.Tensor, vocab_size: int) -> torch.Tensor:
    """Maps bitsets [rows, words] of int32 to booleans [rows, vocab]."""
    bits = torch.arange(32, dtype=torch.int32, device=words.device)
    return (words[:, :, None] >> bits & 1).bool().flatten(1)[:, :vocab_size]
