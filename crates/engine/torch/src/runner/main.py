"""Answers one call after another until Rust closes the pipe.

A message has the lengths of its two parts as 64-bit integers, then JSON, and then binary data. Empty messages
before a reply report progress.
"""

import json
import os
import struct
import traceback
from typing import Any, BinaryIO

import torch

from . import devices
from .calls import Calls

LENGTHS = struct.Struct("<QQ")


def answer(calls: Calls, request: dict[str, Any]) -> tuple[dict[str, Any], Any]:
    try:
        calls.release(request["released"])
        result = getattr(calls, request["call"])(**request["arguments"])
        if isinstance(result, torch.Tensor):
            return {"result": None}, devices.to_host(result)
        return {"result": result}, b""
    except devices.Refusal as refusal:
        return {"error": str(refusal), "is_fatal": isinstance(refusal, devices.ModelLost)}, b""
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        return {"error": f"{type(error).__name__}: {error}", "is_out_of_memory": devices.is_out_of_memory(error)}, b""


def report_progress(replies: BinaryIO) -> None:
    replies.write(LENGTHS.pack(0, 0))
    replies.flush()


def serve(requests: BinaryIO, replies: BinaryIO) -> None:
    calls = Calls(lambda: report_progress(replies))
    while len(lengths := requests.read(LENGTHS.size)) == LENGTHS.size:
        text_length, payload_length = LENGTHS.unpack(lengths)
        request = json.loads(requests.read(text_length))
        calls.payload = bytearray(requests.read(payload_length))
        reply, payload = answer(calls, request)
        text = json.dumps(reply).encode()
        replies.write(LENGTHS.pack(len(text), memoryview(payload).nbytes) + text)
        replies.write(payload)
        replies.flush()
    # Nothing here needs saving, and an orderly end would take seconds.
    os._exit(0)
