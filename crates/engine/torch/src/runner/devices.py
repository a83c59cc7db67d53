"""Everything that differs between PyTorch's devices."""

from typing import Any

import torch

# NVIDIA's GPUs have tensor cores for fp16 from Volta on.
MIN_FP16_CAPABILITY = (7, 0)


class Refusal(Exception):
    """An error whose message is complete, and is shown to the user as it is."""


class ModelLost(Refusal):
    """The process has no model any more, so every later call would fail too."""


def available() -> list[str]:
    gpus = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    return ["cpu", *gpus, *(["mps"] if torch.backends.mps.is_available() else [])]


def open_device(name: str) -> torch.device:
    if name not in available():
        found = ", ".join(f"torch:{other}" for other in available())
        raise Refusal(
            f"PyTorch {torch.__version__} finds no device {name} here, only {found}. "
            "Check the driver, and that this build of PyTorch is the one for your GPU"
        )
    device = torch.device(name)
    if device.type == "cuda":
        torch.cuda.set_device(device)
        # Convolutions by default, and matmuls in some containers, round f32 to 11 bits. The probe needs true f32.
        torch.backends.cudnn.allow_tf32 = False
        torch.backends.cuda.matmul.allow_tf32 = False
        # Partial sums in fp16 could overflow where the whole sum doesn't.
        torch.backends.cuda.matmul.allow_fp16_reduced_precision_reduction = False
    return device


def model_name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type.upper()


def supports_bf16(device: torch.device) -> bool:
    if device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    return device.type == "cpu" or bool(torch.backends.mps.is_macos_or_newer(14, 0))


def default_dtype(device: torch.device) -> str:
    """Prefers bf16, in which no model overflows. Most CPUs only emulate 16 bits."""
    if device.type != "cpu" and supports_bf16(device):
        return "bf16"
    if device.type == "cuda" and torch.cuda.get_device_capability(device) >= MIN_FP16_CAPABILITY:
        return "f16"
    return "f32"


def choose_dtype(device: torch.device, wanted: str) -> str:
    if wanted == "auto":
        return default_dtype(device)
    if wanted == "bf16" and not supports_bf16(device):
        raise Refusal(f'{model_name(device)} doesn\'t support bf16: set model.dtype to "auto"')
    return wanted


def memory(device: torch.device) -> dict[str, int] | None:
    """Returns unused memory to the system, and then the free and total bytes. A CPU has no memory of its own."""
    if device.type == "cuda":
        torch.cuda.empty_cache()
        free, total = torch.cuda.mem_get_info(device)
        return {"free": free, "total": total}
    if device.type == "mps":
        torch.mps.empty_cache()
        total = torch.mps.recommended_max_memory()
        return {"free": max(0, total - torch.mps.driver_allocated_memory()), "total": total}
    return None


def is_out_of_memory(error: BaseException) -> bool:
    """Only CUDA has a class for this error. MPS calls the size of a tensor invalid if no buffer can hold it."""
    texts = ("out of memory", "can't allocate memory", "ALLOC_FAILED", "Invalid buffer size")
    return isinstance(error, (torch.OutOfMemoryError, MemoryError)) or any(text in str(error) for text in texts)


def to_host(values: torch.Tensor) -> Any:
    """Returns the values as a buffer of f32. Every result leaves the device here."""
    return values.detach().float().cpu().contiguous().view(-1).numpy()
