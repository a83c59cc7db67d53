"""A running `tina drive` process. coordinator/src/driver/caller/mod.rs describes the protocol."""

from __future__ import annotations

import collections
import contextlib
import json
import os
import queue
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Any, cast

from tina_rl import _toml
from tina_rl._binary import TinaError, environment, error_text, find_binary
from tina_rl._messages import in_script_terms
from tina_rl._output import notify

Event = dict[str, Any]

_EXIT_STOPPED = 3


@dataclass(frozen=True)
class Scores:
    # There is one list for each reward function, with a value for each completion. `None` is unscored.
    rewards: list[list[float | None]]
    totals: list[float | None]


@dataclass(frozen=True)
class EpisodeResults:
    truncated: list[bool]
    scores: Scores


@dataclass(frozen=True)
class TurnRequest:
    episode: int
    # These are the tokens since the model's previous turn: the prompt, or the results of tools.
    context: list[int]
    max_tokens: int


class _RolloutCancelled(Exception):
    """The run has dropped the step. After a rollback, it requests the step again."""


class Rollout:
    """A step or evaluation whose episodes the script has to play."""

    def __init__(self, run: Run, event: Event) -> None:
        self._run = run
        self.step: int = event["step"]
        self.is_evaluation: bool = event["evaluation"]
        self.max_tokens: int = event["max_tokens"]
        self.max_sequence_tokens: int = event["max_sequence_tokens"]

    def generate(self, turns: Sequence[TurnRequest]) -> list[Event]:
        """Returns a response for each turn, with `token_ids`, `text` and `truncated`."""
        event = self._run.request({"command": "generate", "turns": list(map(vars, turns))}, "generated", "cancelled")
        if event["event"] == "cancelled":
            raise _RolloutCancelled
        return list(event["responses"])


@dataclass(frozen=True)
class RunOptions:
    overrides: Mapping[str, Any]
    resume: bool
    # This file lists the rows of each step.
    batches: Path | None
    # If this is set, the script writes the prompts, and a conversation has at most this many tokens.
    episode_tokens: int | None
    reward_digests: Sequence[str]
    score: Callable[[Event], Scores]
    play: Callable[[Rollout], EpisodeResults]
    hub_variables: Mapping[str, str]


class Run:
    """Each method blocks until the binary has answered, and calls the script's functions in the meantime."""

    def __init__(self, config: Path, options: RunOptions) -> None:
        command = [find_binary(), "drive", str(config), f"--parent={os.getpid()}"]
        command += [f"--set={key}={_toml.format_value(value)}" for key, value in options.overrides.items()]
        command += ["--resume"] if options.resume else []
        command += [f"--batches={options.batches}"] if options.batches else []
        command += [f"--episode-tokens={options.episode_tokens}"] if options.episode_tokens else []
        command += [f"--reward-digest={digest}" for digest in options.reward_digests]
        # This is the number of finished steps.
        self.step = 0
        self.reward_digests = list(options.reward_digests)
        self._options = options
        self._has_ended = False
        # These events arrived while another kind was awaited, and are handled next.
        self._deferred: collections.deque[Event] = collections.deque()
        self._stderr = config.with_name("stderr.log")
        with self._stderr.open("wb") as stderr:
            # In its own session, the binary doesn't receive the terminal's Ctrl-C. The trainer stops it in good order.
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                encoding="utf-8",
                start_new_session=True,
                env=environment(options.hub_variables),
            )
        self._stdin = cast(IO[str], self._process.stdin)
        # A thread reads the lines, so that a KeyboardInterrupt can't arrive in the middle of one.
        self._lines: queue.Queue[str | None] = queue.Queue()
        threading.Thread(target=self._read_lines, daemon=True).start()

    def wait_until_ready(self) -> None:
        try:
            self.step = self._required(self._wait_for("ready"))["step"]
        except BaseException:
            self.stop()
            raise

    def request(self, command: Mapping[str, Any], *answers: str) -> Event:
        self._send(command)
        return self._required(self._wait_for(*answers))

    def train_step(self) -> Event | None:
        """Trains one step. Returns `None` if the run has ended by one of Tina's own limits, such as its budget."""
        step = self.step + 1
        self._send({"command": "train", "step": step})
        while (event := self._next("step")) is not None:
            # After a crash, a learner on a GPU may repeat earlier steps.
            if event["step"] == step:
                self.step = step
                return event
        self._raise_failure()
        return None

    def evaluate(self) -> Event:
        self._send({"command": "evaluate"})
        while (event := self._required(self._next("evaluation")))["step"] != self.step:
            pass
        return event

    def wait_for_adapter(self) -> None:
        """Returns once the adapter of the last step is in the run's folder."""
        if self._has_ended:
            return
        self._send({"command": "save_adapter"})
        self._wait_for("adapter")

    def stop(self) -> None:
        """Lets the learner finish its update, if it has one, and waits until everything is saved."""
        try:
            # The command is needed because a process that a reward function forked may keep the pipe open. Closing
            # the pipe is needed because commands aren't read while the model is loading.
            self._send({"command": "stop"})
            with contextlib.suppress(BrokenPipeError):
                self._stdin.close()
            while (event := self._receive()) is not None:
                if event["event"] == "step":
                    self.step = event["step"]
            self._process.wait()
        finally:
            if self._process.poll() is None:
                os.killpg(self._process.pid, signal.SIGKILL)
                self._process.wait()
            self._has_ended = True

    def check_exit(self) -> None:
        """Raises an error if the run failed while it was stopping, for example because the disk is full."""
        if self._process.wait() != _EXIT_STOPPED:
            self._raise_failure()

    def _read_lines(self) -> None:
        with cast(IO[str], self._process.stdout) as stdout:
            for line in stdout:
                # A process that is killed may leave half a line.
                if line.endswith("\n"):
                    self._lines.put(line)
        self._lines.put(None)

    def _send(self, command: Mapping[str, Any]) -> None:
        # If the process has exited, the next read reports why.
        with contextlib.suppress(BrokenPipeError):
            self._stdin.write(json.dumps(command) + "\n")
            self._stdin.flush()

    def _receive(self) -> Event | None:
        """Returns the next event that isn't a note, or `None` once the process has exited."""
        if self._deferred:
            return self._deferred.popleft()
        while not self._has_ended:
            line = self._lines.get()
            if line is None:
                self._has_ended = True
            elif (event := json.loads(line))["event"] == "note":
                notify(in_script_terms(event["text"]))
            else:
                return cast(Event, event)
        return None

    def _wait_for(self, *kinds: str) -> Event | None:
        """Unlike `_next`, this keeps other events for later. They occur in asynchronous training."""
        others = []
        try:
            while (event := self._receive()) is not None and event["event"] not in kinds:
                others.append(event)
        finally:
            self._deferred.extendleft(reversed(others))
        return event

    def _next(self, kind: str) -> Event | None:
        while (event := self._receive()) is not None:
            if event["event"] == kind:
                return event
            if event["event"] == "score":
                self._send({"command": "rewards", **vars(self._options.score(event))})
            elif event["event"] == "rollout":
                with contextlib.suppress(_RolloutCancelled):
                    self._send({"command": "episodes", **asdict(self._options.play(Rollout(self, event)))})
        return None

    def _required(self, event: Event | None) -> Event:
        if event is None:
            self._raise_failure()
            raise TinaError("the run has ended")
        return event

    def _raise_failure(self) -> None:
        exit_code = self._process.wait()
        if exit_code == _EXIT_STOPPED:
            raise TinaError("the run was stopped from outside; continue it with train(resume_from_checkpoint=True)")
        if exit_code != 0:
            raise TinaError(error_text(self._stderr.read_text(encoding="utf-8", errors="replace"), exit_code))
