"""Times a decoding step of the PyTorch backend with and without its preallocated cache, for docs/pytorch.md."""

import json

from experiments import ROOT, Experiment, output_of_check, table

LENGTHS = (256, 1024, 4096)


def measure(experiment: Experiment) -> str:
    command = [str(experiment.python), str(ROOT / "bench/peers/decode_torch.py"), *map(str, LENGTHS)]
    results = json.loads(output_of_check(command))
    rows = [
        [f"{length:,}", f"{static:.0f} ms", f"{merged:.0f} ms", f"**{merged / static:.1f}**"]
        for length, static, merged in zip(LENGTHS, results["static"], results["merged"], strict=True)
    ]
    return table(["Tokens in each sequence", "Preallocated cache", "Growing cache", "Speedup"], rows)
