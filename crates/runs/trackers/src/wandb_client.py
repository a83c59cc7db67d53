"""Logs a run's metrics with W&B's client. The coordinator starts this program (`wandb.rs`).

Each line of the standard input is a JSON request, whose `call` is `open`, `log` or `finish`. Each gets one line in
reply: `{"result": ...}`, or `{"error": MESSAGE}` or `"not_installed"`, after which the program exits.
With `--check`, it only replies whether the package is installed.
"""

import ctypes
import importlib.util
import json
import math
import os
import queue
import shlex
import signal
import sys
import threading
import traceback
from typing import Any, TextIO

DEFAULT_PROJECT = "tina"
PR_SET_DUMPABLE = 4
# The x axis of all charts has the same name as in TRL. W&B's own step can't serve, because it must increase, whereas
# an evaluation may finish after later steps.
STEP_METRIC = "train/global_step"
# Each row also logs its step under one of these keys. The summary of a resumed run then says what the server has.
LAST_LOGGED = {"step": "tina/last_step", "eval": "tina/last_eval"}
# If the coordinator is killed, this program has so many seconds to upload the rest.
ORPHAN_SECONDS = 30
# By default, the client uploads this machine's name and paths, the Git remote, and whatever this process prints.
PRIVATE_SETTINGS = {
    "x_disable_meta": True,
    "x_save_requirements": False,
    "disable_git": True,
    "save_code": False,
    "console": "off",
}


def successive_ids(first: str) -> list[str]:
    """The IDs are the same at each start, so a resumed run finds the W&B run that replaced a deleted one."""
    return [first, *(f"{first}-{number}" for number in range(2, 6))]


def init_unless_deleted(ids: list[str], **options: Any) -> Any:
    """Opens the first of these runs that hasn't been deleted. W&B never accepts such a run's ID again."""
    import wandb

    for run_id in ids[:-1]:
        try:
            return wandb.init(id=run_id, **options)
        except Exception as error:
            if "deleted" not in str(error):
                raise
    return wandb.init(id=ids[-1], **options)


class WandbRun:
    def __init__(self, request: dict[str, Any]) -> None:
        import wandb

        # These settings come from W&B's environment variables and files, which take precedence over Tina's choices.
        settings = wandb.setup().settings
        # An offline client can't find out what was logged before, so each start writes the whole run again.
        self._is_offline = settings.mode in ("offline", "dryrun")
        self._is_disabled = settings.mode == "disabled"
        self._run = init_unless_deleted(
            [settings.run_id] if settings.run_id else successive_ids(request["id"]),
            name=settings.run_name or request["name"],
            project=settings.project or DEFAULT_PROJECT,
            dir=os.environ.get("WANDB_DIR") or request["folder"],
            resume=settings.resume or (None if self._is_offline else "allow"),
            config=request["config"],
            allow_val_change=True,
            settings=PRIVATE_SETTINGS,
        )

        for name in (STEP_METRIC, *LAST_LOGGED.values()):
            self._run.define_metric(name, hidden=True)
        for pattern in ("train/*", "eval/*"):
            self._run.define_metric(pattern, step_metric=STEP_METRIC)

    def describe(self) -> dict[str, Any]:
        if self._is_disabled:
            return {"note": "W&B is disabled by its own settings (WANDB_MODE), so nothing is logged to it"}
        if self._is_offline:
            folder = shlex.quote(os.path.dirname(self._run.dir))
            return {"note": f"W&B is offline; `wandb sync {folder}` uploads the run"}
        last = {f"last_{kind}": self._run.summary.get(key) for kind, key in LAST_LOGGED.items()}
        return {"note": f"W&B: {self._run.url}", **{key: int(step) for key, step in last.items() if step is not None}}

    def log(self, rows: list[dict[str, Any]]) -> None:
        for row in rows:
            scalars = {name: math.nan if value is None else value for name, value in row["scalars"].items()}
            self._run.log({**scalars, STEP_METRIC: row["step"], LAST_LOGGED[row["kind"]]: row["step"]})

    def finish(self, exit_code: int) -> None:
        self._run.finish(exit_code=exit_code)


def is_installed() -> bool:
    # A mere folder of that name has no origin.
    spec = importlib.util.find_spec("wandb")
    return spec is not None and spec.origin is not None


def take_pipes() -> tuple[TextIO, TextIO]:
    """Moves the coordinator's pipes out of the reach of W&B, which prints, prompts and starts other programs."""
    requests = os.fdopen(os.dup(0), encoding="utf-8")
    replies = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    return requests, replies


def read_requests(pipe: TextIO, requests: "queue.Queue[dict[str, Any]]") -> None:
    """Runs on a thread of its own, so that it notices the coordinator's death even while the client hangs."""
    for line in pipe:
        if line.endswith("\n"):
            requests.put(json.loads(line))
    signal.alarm(ORPHAN_SECONDS)
    requests.put({"call": "finish", "exit_code": 1})


def reply(pipe: TextIO, message: Any) -> None:
    try:
        print(json.dumps(message), file=pipe, flush=True)
    except BrokenPipeError:
        pass  # The coordinator has died, and the rest is still to be uploaded.


def serve(requests: "queue.Queue[dict[str, Any]]", replies: TextIO) -> None:
    request = requests.get()
    if request["call"] != "open":
        return
    run = WandbRun(request)
    reply(replies, {"result": run.describe()})

    while (request := requests.get())["call"] == "log":
        run.log(request["rows"])
        reply(replies, {"result": None})

    run.finish(request["exit_code"])
    reply(replies, {"result": None})


def main() -> None:
    # The policy's commands could otherwise read the user's keys in this process's variables.
    if "TINA_HIDE_VARIABLES" in os.environ and sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0)
    request_pipe, replies = take_pipes()
    if not is_installed():
        reply(replies, "not_installed")
        return
    if sys.argv[1:] == ["--check"]:
        reply(replies, {"result": None})
        return

    requests: queue.Queue[dict[str, Any]] = queue.Queue()
    threading.Thread(target=read_requests, args=(request_pipe, requests), daemon=True).start()
    try:
        serve(requests, replies)
    except Exception as error:  # noqa: BLE001 - The user is told whatever went wrong.
        traceback.print_exc()
        reply(replies, {"error": f"{type(error).__name__}: {error}"})


main()
