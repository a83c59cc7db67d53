"""Chooses the device as TRL does: the first GPU if there is one, else the CPU. PyTorch computes what Tina can't."""

from __future__ import annotations

import ctypes
import functools
import importlib.util
import json
import subprocess
import sys
from pathlib import Path

from tina_rl._binary import environment, find_binary
from tina_rl._output import notify

# This is CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR in the CUDA driver API.
_MAJOR_VERSION = 75
_AMPERE = 8
# The driver of AMD's GPUs has this file.
_AMD_DRIVER = Path("/dev/kfd")
# The doctor gives one of these if PyTorch would help, as after a failed self-test.
_TORCH_ADVICE = ("--device torch:", "model.backend=torch")


def _has_torch_backend() -> bool:
    return all(importlib.util.find_spec(package) for package in ("torch", "transformers", "peft"))


def _nvidia_capability() -> int | None:
    """Asks the CUDA driver directly, because PyTorch may be missing or built without CUDA."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None
    device, major = ctypes.c_int(), ctypes.c_int()
    if driver.cuInit(0) != 0 or driver.cuDeviceGet(ctypes.byref(device), 0) != 0:
        return None
    driver.cuDeviceGetAttribute(ctypes.byref(major), _MAJOR_VERSION, device)
    return major.value


@functools.cache
def default_device() -> str:
    """Returns PyTorch's name of the device."""
    capability = _nvidia_capability()
    if capability is not None and capability >= _AMPERE:
        return "cuda:0"
    may_have_gpu = capability is not None or sys.platform == "darwin" or _AMD_DRIVER.exists()
    if may_have_gpu and _has_torch_backend():
        import torch

        if torch.cuda.is_available():
            return "cuda:0"
        if torch.backends.mps.is_available():
            return "mps"
    if capability is not None:
        notify(
            "the GPU is older than NVIDIA's Ampere, which Tina's own kernels need, so training runs on the CPU. "
            "After `pip install torch transformers peft`, PyTorch trains on it"
        )
    return "cpu"


def _refusal(device: str, model_source: str, hub_variables: dict[str, str]) -> str | None:
    """Returns why Tina's own backend can't train this model on this device."""
    if device == "mps":
        return "Tina has no kernels for Apple's GPU"
    command = [find_binary(), "doctor", "--json", "--device", device, "--model", model_source]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, env=environment(hub_variables))
    reports = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    for check in (check for report in reports for check in report["checks"]):
        if "fallback_reason" in check:
            return str(check["fallback_reason"])
        # Other failures, such as a model that doesn't exist, are for the run to report.
        if check["status"] == "failed" and any(advice in check["detail"] for advice in _TORCH_ADVICE):
            return str(check["detail"].split(". ")[0])
    return None


@functools.cache
def training_device(device: str, model_source: str, **hub_variables: str) -> str:
    """Returns Tina's name of the device, with the backend that can train the model on it."""
    refusal = _refusal(device, model_source, hub_variables) if _has_torch_backend() else None
    if refusal is None:
        return device
    notify(f"{refusal}; so PyTorch computes the model (torch:{device})")
    return f"torch:{device}"
