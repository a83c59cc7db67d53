#!/usr/bin/env python3
"""Writes runs whose configs have names that were removed after 5abd0f2f: record_former_names.py TINA FOLDER

Run it with the binary of 5abd0f2f, in a neutral place as for record.py. Each run stops after two of four steps.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from record import CONFIG, REWARD, write_model

RENAMED = """\
[[reward]]
kind = "regex"
pattern = "[a-d]"
not_judged = "zero"

[[reward]]
kind = "accuracy"
judge = "boxed"

[warmup]
steps = 1
ramp_steps = 1

[eval]
problems = 3

[learner]
rank_transport = "nccl"
"""

SCRIPTED = '[[reward]]\nkind = "external"\nname = "tests"\ncommand = ["python3", "unit_tests.py"]\n'


def main() -> None:
    tina, folder = str(Path(sys.argv[1]).resolve()), Path(sys.argv[2]).resolve()
    show = ["git", "show", "5abd0f2f:examples/rewards/unit_tests.py"]
    script = subprocess.run(show, cwd=Path(__file__).parent, check=True, capture_output=True).stdout
    folder.mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    write_model(folder / "model")
    # Constrained decoding needs a decoder that maps tokens to bytes.
    tokenizer = json.loads((folder / "model/tokenizer.json").read_text())
    tokenizer["decoder"] = {"type": "Sequence", "decoders": [{"type": "ByteFallback"}, {"type": "Fuse"}]}
    (folder / "model/tokenizer.json").write_text(json.dumps(tokenizer) + "\n")
    (folder / "unit_tests.py").write_bytes(script)
    extra = {"form": {"regex": "[a-h]{2}"}, "tests": "assert f() == 1"}
    rows = [json.dumps({"question": f"say {at}", "answer": str(at), **extra}) + "\n" for at in range(12)]
    (folder / "problems.jsonl").write_text("".join(rows))

    configs = {
        "renamed": CONFIG.replace(REWARD, RENAMED).replace("[data]\n", '[data]\nform_field = "form"\n'),
        "filtered": CONFIG.replace("[data]\n", "[data]\npass_rate = [0.1, 1.0]\n"),
        "scripted": CONFIG.replace(REWARD, REWARD + SCRIPTED),
    }
    for name, config in configs.items():
        config = config.replace('name = "ended"', f'name = "{name}"\nsteps = 4') + "page_port = 0\n"
        (folder / f"{name}.toml").write_text(config)
        subprocess.run([tina, "up", f"{name}.toml", "--stop-after", "2"], check=True)
    subprocess.run([tina, "eval", "renamed", "--adapter", "latest"], check=True)

    for path in folder.rglob("*"):
        if path.is_file() and (path.name.endswith("-shm") or not path.stat().st_size):
            path.unlink()


if __name__ == "__main__":
    main()
