"""Stands in for the objects of Accelerate, with which scripts coordinate several processes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any


class SingleProcess:
    """This is `trainer.accelerator` and `args.distributed_state`. With Tina, a script always runs once."""

    is_main_process = True
    is_local_main_process = True
    is_last_process = True
    use_distributed = False
    distributed_type = "NO"
    num_processes = 1
    process_index = 0
    local_process_index = 0

    def __init__(self, device: str) -> None:
        self.device = device

    def print(self, *values: Any, **options: Any) -> None:
        print(*values, **options)

    def wait_for_everyone(self) -> None:
        pass

    def unwrap_model(self, model: Any, **options: Any) -> Any:
        return model

    def gather(self, values: Any) -> Any:
        return values

    def gather_for_metrics(self, values: Any, use_gather_object: bool = False) -> Any:
        return values

    def reduce(self, values: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        return values

    @contextlib.contextmanager
    def main_process_first(self) -> Iterator[None]:
        yield

    local_main_process_first = main_process_first
