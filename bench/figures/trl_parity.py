"""Tabulates the nightly check that compares Tina's updates with TRL's. It installs TRL itself."""

import subprocess
import sys

from runs import ROOT, Experiment


def measure(_: Experiment) -> str:
    done = subprocess.run([ROOT / ".ci/nightly", "trl_replay"], check=False, stdout=subprocess.PIPE, text=True)
    # If the check fails, its output says why.
    print(done.stdout, file=sys.stderr)
    done.check_returncode()
    return "\n".join(line for line in done.stdout.splitlines() if line.startswith("|"))
