"""The same rows give the same adapter, although Parquet and `datasets` pad each dict with the keys of all others."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import datasets
import pyarrow
import pyarrow.parquet
import pytest

TEMPLATE = (
    "{% for t in tools or [] %}{{ t.function.parameters.properties | list | join }};{% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.content or '' }}{% for c in m.tool_calls or [] %}"
    "<tool_call>{{ {'name': c.function.name, 'arguments': c.function.arguments} | tojson }}</tool_call>"
    "{% endfor %}<|im_end|>{% endfor %}{% if add_generation_prompt %}<|im_start|>{% endif %}"
)
CONFIG = """
run.steps = 1
data = { held_out = 0, shuffle = false }
algorithm.prompts_per_step = 4
sampling.max_tokens = 100
sft.steps = 1
cluster = { listen = "127.0.0.1:0", dashboard_port = 0 }
"""


def row(number: int) -> dict[str, Any]:
    name, key, kind, value = [("timer", "minutes", "integer", number), ("weather", "city", "string", "Bern")][number % 2]
    tool = {"type": "function", "function": {"name": name, "parameters": {"properties": {key: {"type": kind}}}}}
    call = {"type": "function", "function": {"name": name, "arguments": {key: value}}}
    messages = [{"role": "user", "content": f"do {number}"}, {"role": "assistant", "content": "", "tool_calls": [call]}]
    return {"messages": messages, "tools": [tool]}


ROWS = [row(number) for number in range(4)]
PADDED = pyarrow.Table.from_pylist(ROWS)


@pytest.fixture(scope="module")
def model(model: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = shutil.copytree(model, tmp_path_factory.mktemp("tools") / "model")
    config = {"chat_template": TEMPLATE, "eos_token": "<|im_end|>", "tokenizer_class": "PreTrainedTokenizerFast"}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return str(folder)


def test_files_give_the_same_adapter(model: str, tmp_path: Path) -> None:
    pyarrow.parquet.write_table(PADDED, tmp_path / "table.parquet")
    for name, rows in [("written.jsonl", ROWS), ("converted.jsonl", PADDED.to_pylist())]:
        (tmp_path / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert '"city": null' in (tmp_path / "converted.jsonl").read_text()
    (tmp_path / "run.toml").write_text(CONFIG)

    adapters = set()
    for file in ["written.jsonl", "converted.jsonl", "table.parquet"]:
        name = Path(file).stem
        sets = [f"--set={setting}" for setting in (f"run.name={name}", f"model.source={model}", f"data.source={file}")]
        subprocess.run([os.environ["TINA_BINARY"], "up", "run.toml", *sets], cwd=tmp_path, check=True)
        adapters.add((tmp_path / f"runs/{name}/adapters/latest/adapter_model.safetensors").read_bytes())
    assert len(adapters) == 1


def test_a_dataset_is_trained_on_the_tokens_of_its_rows(sft: Any, model: str, tmp_path: Path) -> None:
    dataset = datasets.Dataset(PADDED)
    assert None in dataset[0]["messages"][1]["tool_calls"][0]["function"]["arguments"].values()

    inputs = []
    for name, rows in [("list", ROWS), ("dataset", dataset)]:
        trainer = sft(rows, {"model": model}, max_steps=1, output_dir=str(tmp_path / name))
        trainer.train()
        inputs.append((trainer.run_dir / "inputs/train.jsonl").read_text())
    assert inputs[0] == inputs[1]
