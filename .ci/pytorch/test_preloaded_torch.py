"""Tests the launcher of preloaded_torch.py, without PyTorch."""

import subprocess
import sys
from pathlib import Path

SERVER = "import sys, preloaded_torch as p; p.MODULES.clear(); sys.exit(p.serve(sys.argv[1:]))"
CLIENT = """
import os, subprocess
python = os.environ["TINA_PYTHON"]
reader, writer = os.pipe()
os.close(reader)
assert subprocess.run([python, "-c", "raise ValueError"], stderr=writer).returncode == 1
subprocess.run([python, "-c", "print(6 * 7, flush=True)"], check=True)
"""


def test_a_runner_that_fails_after_its_pipes_were_closed_does_not_affect_the_next():
    command = [sys.executable, "-c", SERVER, sys.executable, "-c", CLIENT]
    assert subprocess.check_output(command, cwd=Path(__file__).parent, timeout=60) == b"42\n"
