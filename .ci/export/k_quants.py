"""Compares Tina's K-quants with those that llama-quantize makes from the same weights."""

import math
import subprocess
import tempfile
from pathlib import Path

import gguf

KINDS = ["q4_k_m", "q6_k"]
# candle searches fewer scales for a block than llama.cpp does.
MAX_ERROR_RATIO = 1.1


def relative_error(file: gguf.GGUFReader, exact: gguf.GGUFReader) -> float:
    """Returns the norm of the quantization error, as a fraction of the norm of the matrices."""
    matrices = {tensor.name: tensor.data for tensor in exact.tensors if tensor.data.ndim == 2}
    error, total = 0.0, 0.0
    for tensor in file.tensors:
        if tensor.name in matrices:
            weights = matrices[tensor.name]
            error += float(((gguf.dequantize(tensor.data, tensor.tensor_type) - weights) ** 2).sum())
            total += float((weights**2).sum())
    return math.sqrt(error / total)


def types(file: gguf.GGUFReader) -> set[tuple[str, str]]:
    found = {(tensor.name, tensor.tensor_type.name) for tensor in file.tensors}
    return found | {("general.file_type", str(file.fields["general.file_type"].contents()))}


def compare(name: str, exact_file: Path, file: Path, kind: str) -> None:
    """Fails unless `file` has the types of llama-quantize's result for `exact_file`, and about its error."""
    with tempfile.TemporaryDirectory() as folder:
        reference = Path(folder, "reference.gguf")
        command = ["llama-quantize", str(exact_file), str(reference), kind, "1"]
        done = subprocess.run(command, check=False, capture_output=True, text=True, errors="replace")
        assert done.returncode == 0, done.stderr
        exact, ours, theirs = (gguf.GGUFReader(path) for path in (exact_file, file, reference))
        assert types(ours) == types(theirs), (name, kind, sorted(types(ours) ^ types(theirs)))
        error, expected = relative_error(ours, exact), relative_error(theirs, exact)

    print(f"{name}, {kind}: llama-quantize's types, with an error of {error:.2%} against {expected:.2%}", flush=True)
    assert error < MAX_ERROR_RATIO * expected, (name, kind)
