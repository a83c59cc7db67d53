"""Reports progress within a pass, so that a slow model isn't taken for a hung one."""

from collections.abc import Callable

import torch

from .policy import Policy


def watch(policy: Policy, report: Callable[[], None]) -> None:
    """Calls `report` for each layer and each chunk of logits, in the forward and in the backward pass."""

    def after_forward(_module: torch.nn.Module, _inputs: object, output: object) -> None:
        report()
        hidden = output[0] if isinstance(output, tuple | list) else output
        if isinstance(hidden, torch.Tensor) and hidden.requires_grad:
            hidden.register_hook(lambda _gradient: report())

    for module in [*policy.layers, policy.head]:
        module.register_forward_hook(after_forward)
