#!/usr/bin/env python3
"""Writes a run whose examples today's rules would change or refuse: record_overlapping.py TINA FOLDER

It needs commit 9b881cc1, the last one that trained on near-duplicates and suites, and an empty folder.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from record import CONFIG, write_model


def main() -> None:
    tina, folder = str(Path(sys.argv[1]).resolve()), Path(sys.argv[2])
    folder.mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    write_model(Path("model"))

    # Each question has a near-duplicate, and a duplicate with another answer.
    pairs = [(f"{verb} {at}", at + offset) for at in range(8) for verb, offset in (("say", 0), ("SAY", 0), ("say", 50))]
    pairs += [("\\frac{1}{2}", 98), ("el niño", 99)]
    rows = [f'{{"question": "{question}", "answer": "{answer}"}}\n' for question, answer in pairs]
    Path("problems.jsonl").write_text("".join(rows), encoding="cp1252")
    Path("suite.jsonl").write_text("".join(rows[:6] + rows[-2:]), encoding="cp1252")
    Path("run.toml").write_text(CONFIG + '\n[eval]\nsuites = ["suite.jsonl"]\n')

    subprocess.run([tina, "up", "run.toml", "--set", "run.steps=2"], check=True)
    shutil.rmtree("runs/ended/logs")


if __name__ == "__main__":
    main()
