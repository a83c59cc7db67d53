"""A stand-in for W&B's client and server. `.ci/nightly wandb` tests the real client.

The folder $STAND_IN has a file of JSON lines for each run. While it has a file named `fail` or `hang`, logging does that.
"""

import json
import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

SERVER = Path(os.environ["STAND_IN"])


def setup() -> SimpleNamespace:
    variables = {"mode": "MODE", "run_id": "RUN_ID", "run_name": "NAME", "project": "PROJECT", "resume": "RESUME"}
    settings = {name: os.environ.get(f"WANDB_{variable}") for name, variable in variables.items()}
    return SimpleNamespace(settings=SimpleNamespace(**settings))


class Run:
    def __init__(self, **options: Any) -> None:
        print("The real client prints, too.")
        self.url = f"stand-in/{options['id']}"
        self._path = SERVER / f"{options['id']}.jsonl"
        self.summary: dict[str, Any] = {}
        if self._path.with_suffix(".deleted").exists():
            raise ConnectionError("Timed out while retrying: HTTP 409: this run was deleted")
        if self._path.exists():
            if options["resume"] != "allow":
                raise ValueError("the run exists")
            for line in self._path.read_text().splitlines():
                self.summary.update(json.loads(line).get("log", {}))
        self._append(init=options)

    def _append(self, **entry: Any) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(entry) + "\n")

    def define_metric(self, name: str, **options: Any) -> None:
        pass

    def log(self, row: dict[str, float]) -> None:
        if row["train/global_step"] == 2 and (SERVER / "fail").exists():
            raise ConnectionError("the server is down")
        if (SERVER / "hang").exists():
            (SERVER / "pid").write_text(f"{os.getpid()}\n")
            threading.Event().wait()
        self._append(log=row)

    def finish(self, exit_code: int) -> None:
        self._append(finish=exit_code)


init = Run
