"""Plays random sequences of starts, stops, faults, resumes and forks on the binary that TINA names."""

import argparse
import os
import shlex
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
import time
import traceback
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from one_change import OneChange
from schema import parse_keys
from sequence import Sequence
from shell import Shell

ROOT = Path(__file__).resolve().parents[2]
WRITE_INPUTS = str(ROOT / "tests/lifecycle/inputs.py")


def seed_range(text: str) -> range:
    first, _, end = text.partition("..")
    return range(int(first), int(end) if end else int(first) + 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 tests/lifecycle", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=seed_range, help="a seed, or FIRST..END without END")
    parser.add_argument("--one-change", action="store_true", help="instead change one input, as one_change.py says")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="sequences that run at once")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="begin no sequence after this time")
    parser.add_argument("--timeout", type=float, default=180, help="seconds after which a command counts as hung")
    parser.add_argument("--keep", type=Path, help="copy the folders of failed sequences here")
    parser.add_argument("--verbose", action="store_true", help="also print the sequences that pass")
    return parser.parse_args()


class Campaign:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options = options
        self.folder = folder
        self.deadline = time.monotonic() + 60 * options.minutes

        binary = Path(os.environ.get("TINA", ROOT / "target/debug/tina")).resolve(strict=True)
        self.keys = parse_keys(subprocess.check_output([binary, "check", "--keys"], text=True))
        self.programs = folder / "bin"
        self.programs.mkdir()
        (self.programs / "tina").symlink_to(binary)
        # The rewards need no packages, and looking for them can take longer than a run.
        python = self.programs / "python3"
        python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -S "$@"\n')
        python.chmod(0o755)
        (folder / "inputs").mkdir()
        subprocess.run([sys.executable, WRITE_INPUTS], cwd=folder / "inputs", check=True)

    def play(self, seed: int) -> Sequence | OneChange | None:
        if time.monotonic() > self.deadline:
            return None
        shell = Shell(self.folder / str(seed), self.programs, self.options.timeout)
        shutil.copytree(self.folder / "inputs", shell.folder)
        shell.script.append(f'cd "$(mktemp -d)" && python3 {shlex.quote(WRITE_INPUTS)}')

        sequence = OneChange(seed, shell) if self.options.one_change else Sequence(seed, shell, self.keys)
        try:
            sequence.play()
        except (OSError, ValueError, LookupError, TypeError, sqlite3.Error, subprocess.SubprocessError) as error:
            sequence.output += traceback.format_exc()
            sequence.report("the_run_can_be_read", f"{type(error).__name__}: {error}")

        if sequence.violations or self.options.verbose:
            print(describe(sequence), flush=True)
        if sequence.violations and self.options.keep:
            kept = self.options.keep / str(seed)
            shutil.rmtree(kept, ignore_errors=True)
            shutil.copytree(shell.folder, kept, symlinks=True)
        shutil.rmtree(shell.folder, ignore_errors=True)
        return sequence


def describe(sequence: Sequence | OneChange) -> str:
    lines = [f"# Seed {sequence.seed} {'failed' if sequence.violations else 'passed'}.", *sequence.shell.script]
    for output in dict.fromkeys(sequence.violations.values()):
        lines += ["# The output before a violation:", textwrap.indent(output.rstrip(), "# | ")]
    return "\n".join(lines) + "\n"


def summarise(sequences: list[Sequence | OneChange]) -> None:
    seeds = defaultdict(list)
    counts: Counter[str] = Counter()
    for sequence in sequences:
        counts += sequence.counts
        for kind in sequence.violations:
            seeds[kind].append(sequence.seed)

    passed = sum(not sequence.violations for sequence in sequences)
    print(f"{passed} of {len(sequences)} sequences passed, in {sum(os.times()[:4]):.0f} CPU seconds.")
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    for kind in sorted(seeds):
        print(f"{kind}: seeds", *seeds[kind])


def main() -> int:
    options = parse_arguments()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, ThreadPoolExecutor(options.jobs) as pool:
        campaign = Campaign(options, Path(folder).resolve())
        played = pool.map(campaign.play, [seed for seeds in options.seeds for seed in seeds])
        sequences = [sequence for sequence in played if sequence]
    summarise(sequences)
    return int(not sequences or any(sequence.violations for sequence in sequences))


if __name__ == "__main__":
    sys.exit(main())
