"""Compiles the decoding step and replays it as a CUDA graph. If either fails, decoding goes on without it."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from . import devices
from .adapters import Adapter
from .static_step import StaticStep

# Compiling takes minutes, so a process that decodes only a few tokens, such as a self-test, doesn't start it.
STEPS_BEFORE_COMPILING = 32
# A capture costs several steps, so only a cache that has lasted this long gets one.
STEPS_BEFORE_CAPTURE = 8
PROGRESS_SECONDS = 1.0


@dataclass
class Acceleration:
    # The backend of `torch.compile`, or None for eager execution.
    compiler: Any = None
    captures: bool = False
    report_progress: Callable[[], None] = lambda: None


def default_acceleration(device: torch.device, report_progress: Callable[[], None]) -> Acceleration:
    """Only on a GPU does launching a kernel take longer than running it, and only CUDA has graphs."""
    if device.type != "cuda":
        return Acceleration()
    return Acceleration(compiler="inductor", captures=True, report_progress=report_progress)


@dataclass
class Buffers:
    """The arguments of `StaticStep.logits`, whose addresses never change, and the graph that was captured on them."""

    inputs: torch.Tensor
    columns: torch.Tensor
    tensors: list[torch.Tensor]
    windows: list[int | None]
    # A graph also has the addresses of the weights. `steps` counts those since they may have moved.
    adapter: Adapter | None = None
    generation: int = 0
    steps: int = 0
    has_room_for_graph: bool = True
    replay: Callable[[], torch.Tensor] | None = field(default=None, repr=False)


def capture(run: Callable[[], torch.Tensor]) -> Callable[[], torch.Tensor]:
    """Returns a function that replays `run`. Each replay overwrites the last one's result."""
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    # A step that waits for the host can't be captured. It fails in this warm-up, and not halfway through a capture.
    torch.cuda.set_sync_debug_mode("error")
    try:
        with torch.cuda.stream(stream):
            run()
    finally:
        torch.cuda.set_sync_debug_mode("default")
        torch.cuda.current_stream().wait_stream(stream)

    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        logits = run()

    def replay() -> torch.Tensor:
        graph.replay()
        return logits

    return replay


@contextlib.contextmanager
def reporting(report_progress: Callable[[], None]) -> Iterator[None]:
    """Reports progress from a thread, so that a worker isn't taken for a hung one while it compiles."""
    done = threading.Event()

    def report_until_done() -> None:
        while not done.wait(PROGRESS_SECONDS):
            report_progress()

    thread = threading.Thread(target=report_until_done)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@contextlib.contextmanager
def without_hooks(modules: list[torch.nn.Module]) -> Iterator[None]:
    """Suspends the hooks that report progress, because a graph can't write to the pipe."""
    saved = [dict(module._forward_hooks) for module in modules]
    for module in modules:
        module._forward_hooks.clear()
    try:
        yield
    finally:
        for module, hooks in zip(modules, saved, strict=True):
            module._forward_hooks.update(hooks)


class StepRunner:
    def __init__(self, step: StaticStep, acceleration: Acceleration, warnings: list[str]) -> None:
        self.step, self.warnings = step, warnings
        self.compiler, self.captures = acceleration.compiler, acceleration.captures
        self.report_progress = acceleration.report_progress
        self.compiled: Callable[..., torch.Tensor] | None = None
        self.steps = 0
        self.generation = 0

    def discard_graphs(self) -> None:
        self.generation += 1

    def is_accelerated(self) -> bool:
        return self.compiler is not None or self.captures

    def needs_static_shapes(self) -> bool:
        """Eager execution on a CPU gains nothing from them, and would compute the unused rows and columns."""
        return self.is_accelerated() or self.step.policy.device.type != "cpu"

    def run(self, buffers: Buffers) -> torch.Tensor:
        adapter = self.step.policy.adapters.active
        if adapter is not buffers.adapter or buffers.generation != self.generation:
            buffers.adapter, buffers.generation = adapter, self.generation
            buffers.steps, buffers.replay = 0, None
        self.steps += 1
        buffers.steps += 1

        # Compiling waits for the device, so a capture needs some compiled steps before it.
        if self.compiler is not None and self.steps <= STEPS_BEFORE_COMPILING:
            buffers.steps = 0
        may_capture = self.captures and buffers.has_room_for_graph
        if may_capture and buffers.replay is None and buffers.steps > STEPS_BEFORE_CAPTURE:
            buffers.replay = self._capture(buffers)

        logits = self._launch(buffers) if buffers.replay is None else buffers.replay()
        self.report_progress()
        return logits

    def try_out(self, buffers: Buffers) -> None:
        """Finds the usual obstacles in seconds: a compiler that doesn't work, and a model that waits for the host."""
        if self.compiler is not None:
            try:
                with reporting(self.report_progress):
                    torch.compile(lambda values: values * 2 + 1, backend=self.compiler)(buffers.columns)
            except Exception as error:  # noqa: BLE001
                self._warn("compiled", error)
                self.compiler = None
        if self.captures:
            self._capture(buffers)

    def _capture(self, buffers: Buffers) -> Callable[[], torch.Tensor] | None:
        try:
            return capture(lambda: self._launch(buffers))
        except Exception as error:  # noqa: BLE001
            # A graph needs memory of its own, so the step may still fit without one.
            if devices.is_out_of_memory(error):
                buffers.has_room_for_graph = False
                return None
            self._warn("captured as a CUDA graph", error)
            self.captures = False
            return None

    def _launch(self, buffers: Buffers) -> torch.Tensor:
        with self.step.attention():
            if self.compiler is not None and self.steps > STEPS_BEFORE_COMPILING:
                try:
                    return self._launch_compiled(buffers)
                except Exception as error:  # noqa: BLE001
                    self._warn("compiled", error)
                    self.compiler = None
            return self.step.logits(buffers.inputs, buffers.columns, buffers.tensors, buffers.windows)

    def _launch_compiled(self, buffers: Buffers) -> torch.Tensor:
        if self.compiled is None:
            self.compiled = torch.compile(self.step.logits, backend=self.compiler, fullgraph=True)

        # With these dimensions dynamic, one compilation serves every cache of two or more rows.
        torch._dynamo.maybe_mark_dynamic(buffers.inputs, 0)
        torch._dynamo.maybe_mark_dynamic(buffers.columns, 0)
        for tensor in buffers.tensors:
            torch._dynamo.maybe_mark_dynamic(tensor, 0)
            torch._dynamo.maybe_mark_dynamic(tensor, 2)

        policy = self.step.policy
        with reporting(self.report_progress), without_hooks([*policy.layers, policy.head]):
            return self.compiled(buffers.inputs, buffers.columns, buffers.tensors, buffers.windows)

    def _warn(self, what: str, error: Exception) -> None:
        """Lack of memory is passed on instead, because the engine then retries with fewer sequences."""
        if devices.is_out_of_memory(error):
            raise error
        # PyTorch wraps a compiler's error in one whose first line only names the compiler.
        error = getattr(error, "inner_exception", error)
        reason = str(error).strip().partition("\n")[0][:200]
        self.warnings.append(
            f"the decoding step can't be {what}, so sampling is slower ({type(error).__name__}: {reason})"
        )
