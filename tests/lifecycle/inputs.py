"""Writes a tiny model, its teacher and two datasets into the current folder."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

# A sequence may draw a quantized dtype, which needs widths that are multiples of 32.
subprocess.run([sys.executable, Path(__file__).resolve().parents[2] / ".ci/tiny", ".", "64"], check=True)
Path("other.jsonl").write_text(Path("problems.jsonl").read_text().replace("say", "write"))

# Constrained decoding and GGUF need a byte-level tokenizer.
path = Path("model/tokenizer.json")
tokenizer = json.loads(path.read_text())
vocabulary = tokenizer["model"]["vocab"]
vocabulary["Ġ"] = vocabulary.pop(" ")
vocabulary["Ċ"] = vocabulary.pop("\n")
byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": True}
tokenizer["model"] = {"type": "BPE", "vocab": vocabulary, "merges": []}
path.write_text(json.dumps(tokenizer | {"pre_tokenizer": byte_level, "decoder": byte_level}))

# A teacher must differ from its student.
shutil.copytree("model", "teacher")
weights = Path("teacher/model.safetensors")
weights.write_bytes(weights.read_bytes()[:-64] + bytes(64))
