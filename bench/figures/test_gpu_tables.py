"""Checks which results of a GPU reach the pages."""

from dataclasses import replace

import gpu_tables
import pytest
from tables import Provenance, Result, Table, figure, write

H200 = Provenance("0123abcd", "the one that was built", "release", "Xeon", 16, "NVIDIA H200 (driver 580)")


def save(root, stage, rates, provenance=H200):
    rows = [[batch, figure("{:.0f}", rate)] for batch, rate in rates.items()]
    result = Result(replace(provenance, command=f"run.py {stage}"), Table(["Batch", "Tokens/s"], rows))
    (root / gpu_tables.FOLDER).mkdir(parents=True, exist_ok=True)
    write(root / gpu_tables.FOLDER / f"{stage}_1.5B.json", result)


def test_a_race_shows_only_what_was_measured(tmp_path):
    save(tmp_path, "tina-sampling", {"long": 300, "wide": 500})
    save(tmp_path, "vllm", {"long": 200})
    blocks = gpu_tables.blocks(tmp_path)

    races = blocks["generated: gpu_races"]
    assert "| long | 1.50 | 300 | 200 |  |\n| wide |  | 500 |  |  |" in races
    assert "[`run.py vllm`](../bench/results/gpu/vllm_1.5B.json): NVIDIA H200 (driver 580) with 16 vCPUs" in races
    assert "0123abcd" in races and "TRL" not in races
    assert "|" not in blocks["generated: gpu_checks"]


def test_another_stage_keeps_its_own_table(tmp_path):
    save(tmp_path, "workbench", {"long": 300})
    blocks = gpu_tables.blocks(tmp_path)
    assert "| long | 300 |" in blocks["generated: gpu_checks"]
    assert "|" not in blocks["generated: gpu_races"]


@pytest.mark.parametrize(
    ("gpu", "message"),
    [("GPU emulator (driver for CUDA 13.0)", "real GPU"), (None, "real GPU"), ("NVIDIA A100", "different GPUs")],
)
def test_an_emulated_or_unequal_race_is_refused(tmp_path, gpu, message):
    save(tmp_path, "tina-sampling", {"long": 300}, replace(H200, gpu=gpu))
    save(tmp_path, "vllm", {"long": 200})
    with pytest.raises(ValueError, match=message):
        gpu_tables.blocks(tmp_path)
