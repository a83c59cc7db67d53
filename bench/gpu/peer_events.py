"""How the scripts of vLLM and TRL talk to race.py: by lines of JSON on stdout, and one line on stdin."""

import json
import os
import sys
from typing import NoReturn


def emit(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


def wait_for_turn(description: str) -> None:
    """Reports that start-up is over, and returns when nothing else uses the GPU."""
    emit("ready", description=description)
    input()


def exit_at_once() -> NoReturn:
    """An orderly exit can hang in NCCL's teardown."""
    sys.stderr.flush()
    os._exit(0)
