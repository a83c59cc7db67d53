#!/usr/bin/env python3
"""Writes a run whose prompts differ from those of transformers: record_legacy_templates.py TINA FOLDER

It needs release 0.3.0, the last one that recorded no template dialect, and an empty folder.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from record import CONFIG, write_model

TEMPLATE = "{{ bos_token }}{{ mask_token }}{{ 0.00001 }}{{ tools | length if tools else '' }}\r\n"
TEMPLATE += "{% for m in messages %}{{ m.content }}<|im_end|>{% endfor %}<|im_start|>"


def main() -> None:
    tina, folder = str(Path(sys.argv[1]).resolve()), Path(sys.argv[2])
    folder.mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    write_model(Path("model"))
    templates = [{"name": "default", "template": TEMPLATE}, {"name": "tool_use", "template": f"Tools: {TEMPLATE}"}]
    config = {"chat_template": templates, "eos_token": "<|im_end|>", "mask_token": "<unk>"}
    Path("model/tokenizer_config.json").write_text(json.dumps(config) + "\n")
    Path("model/special_tokens_map.json").write_text(json.dumps({"bos_token": "<|im_start|>"}) + "\n")

    tools = [{"type": "function", "function": {"name": "say"}}]
    call = {"name": "say", "parameters": {}}
    rows = [{"question": f"say {at}", "tools": tools, "answer": call} for at in range(12)]
    Path("problems.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("run.toml").write_text(CONFIG + '\n[[reward]]\nkind = "tool_call"\n')
    subprocess.run([tina, "up", "run.toml", "--set", "run.steps=1"], check=True)
    shutil.rmtree("runs/ended/logs")


if __name__ == "__main__":
    main()
