"""Compares Tina's prompts with those of `apply_chat_template`: chat_templates.py TINA [FOLDER...]

Each `*.jinja` file of the folders becomes a model's chat template. The default folder is that of the installed TRL.
Wherever transformers renders a conversation, `tina tokenize` must give the same tokens. `tina data` must also
find that the template's replies can be read back. Needs transformers.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoTokenizer

Message = dict[str, Any]

CONFIG = {
    "model_type": "llama",
    "vocab_size": 300,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 8192,
    "rms_norm_eps": 1e-5,
    "eos_token_id": 256,
}
RUN = """
run.name = "replies"
model.source = "."
data = {source = "rows.jsonl", held_out = 0}
reward = [{kind = "accuracy"}]
"""
SPECIAL_TOKENS = {"eos_token": "<|eos|>", "bos_token": "<|bos|>", "mask_token": "<|mask|>", "image_token": "<|image|>"}


def tool(name: str, properties: dict[str, Any]) -> dict[str, Any]:
    parameters = {"type": "object", "properties": properties, "required": list(properties)[:1]}
    return {"type": "function", "function": {"name": name, "description": f"Calls {name}.", "parameters": parameters}}


def call(number: int, name: str, arguments: dict[str, Any] | str) -> dict[str, Any]:
    return {"id": f"call0000{number}", "type": "function", "function": {"name": name, "arguments": arguments}}


def result(number: int, name: str, content: str) -> Message:
    return {"role": "tool", "tool_call_id": f"call0000{number}", "name": name, "content": content}


def user(content: Any) -> Message:
    return {"role": "user", "content": content}


def assistant(content: str | None, **fields: Any) -> Message:
    return {"role": "assistant", "content": content, **fields}


TOOLS = [
    tool("get_weather", {"city": {"type": "string", "description": "Such as Zürich."}}),
    tool(
        "solve",
        {
            "terms": {"type": "array", "items": {"type": "number"}, "description": "The terms."},
            "tolerance": {"type": "number", "default": 1e-05, "description": "The largest error."},
            "method": {"type": "string", "enum": ["exact", "newton"], "description": "How to solve it."},
            "options": {"type": "object", "properties": {"verbose": {"type": "boolean"}}, "description": "Others."},
            "note": {"type": ["string", "null"], "description": "A note."},
        },
    ),
]
SYSTEM = {"role": "system", "content": "Be brief.\nUse no emoji. "}
QUESTION = user(' Is "a < b" & \'c\' true in Zürich, 東京 or 😀?\r\n\tSay \\boxed{yes}.\n')
WEATHER = call(1, "get_weather", {"city": "Zürich"})
ARGUMENTS = {"terms": [1, 2.0, 1e-07], "tolerance": 1e-05, "options": {"verbose": True}, "note": None}
RAIN = result(1, "get_weather", '{"rain": true}')

CHATS = {
    "a question": [QUESTION],
    "a system message": [SYSTEM, QUESTION],
    "text parts": [user([{"type": "text", "text": "One."}, {"type": "text", "text": "Two."}])],
    "several turns": [SYSTEM, QUESTION, assistant("Yes.\n"), user("Why?"), assistant(""), user("Well?")],
    "think tags": [QUESTION, assistant("<think>\nHm.\n</think>\n\nYes."), user("Why?"), assistant("<think>So</think>No")],
    "null fields": [QUESTION, assistant("Yes.", tool_calls=None, reasoning_content=None), user("Why?")],
    **{
        name: [QUESTION, assistant("Yes.", **{name: "Hm."}), user("Why?"), assistant("No.", **{name: "So."})]
        for name in ("reasoning_content", "reasoning", "thinking")
    },
}
TOOL_CHATS = {
    "tools": [QUESTION],
    "tools and a system message": [SYSTEM, QUESTION],
    "a call with null content": [QUESTION, assistant(None, tool_calls=[WEATHER])],
    "a result": [QUESTION, assistant(None, tool_calls=[WEATHER]), RAIN],
    "a call with text": [SYSTEM, QUESTION, assistant("Wait.", tool_calls=[WEATHER]), RAIN, assistant("No."), user("Why?")],
    "a call with reasoning": [QUESTION, assistant("", reasoning_content="Hm.", tool_calls=[WEATHER]), RAIN],
    "arguments as text": [QUESTION, assistant("", tool_calls=[call(1, "get_weather", '{"city": "Bern"}')]), RAIN],
    "typed arguments": [QUESTION, assistant("", tool_calls=[call(2, "solve", ARGUMENTS)]), result(2, "solve", "3")],
    "two calls": [QUESTION, assistant("", tool_calls=[WEATHER, call(2, "solve", {})]), RAIN, result(2, "solve", "")],
}
OPTIONS: list[dict[str, Any]] = [{}, {"enable_thinking": True}, {"enable_thinking": False}]


@dataclass
class Request:
    name: str
    messages: list[Message]
    variables: dict[str, Any] = field(default_factory=dict)

    @property
    def add_generation_prompt(self) -> bool:
        return bool(self.messages[-1]["role"] != "assistant")

    def to_json(self) -> str:
        return json.dumps({**vars(self), "add_generation_prompt": self.add_generation_prompt})


def requests() -> Iterator[Request]:
    for options in OPTIONS:
        for name, messages in CHATS.items():
            yield Request(f"{name} {options}", messages, options)
        for name, messages in TOOL_CHATS.items():
            yield Request(f"{name} {options}", messages, {**options, "tools": TOOLS})


def write_model(folder: Path) -> None:
    """Writes a model without weights, whose tokens are bytes."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({token: at for at, token in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(list(SPECIAL_TOKENS.values()))
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "config.json").write_text(json.dumps(CONFIG))
    (folder / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "PreTrainedTokenizerFast"}))
    (folder / "special_tokens_map.json").write_text(json.dumps(SPECIAL_TOKENS))
    (folder / "additional_chat_templates").mkdir()


def first_difference(expected: str, found: str) -> str:
    start = max(0, len(os.path.commonprefix([expected, found])) - 20)
    return f"transformers has {expected[start : start + 80]!r}, and Tina {found[start : start + 80]!r}"


def compare(tina: str, model: Path, label: str) -> Counter[str]:
    """Prints each prompt that differs, and counts the outcomes."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    lines = "".join(request.to_json() + "\n" for request in requests())
    ended = subprocess.run([tina, "tokenize", str(model)], input=lines, capture_output=True, text=True, check=False)
    replies = [json.loads(line) for line in ended.stdout.splitlines()[1:]]

    counts: Counter[str] = Counter()
    for at, request in enumerate(requests()):
        try:
            expected = tokenizer.apply_chat_template(
                request.messages,
                add_generation_prompt=request.add_generation_prompt,
                tokenize=False,
                **request.variables,
            )
        except Exception:  # noqa: BLE001 - A template can raise any of Python's errors.
            counts["refused by transformers"] += 1
            continue

        reply = replies[at] if at < len(replies) else {"error": ended.stderr.strip()}
        if reply.get("input_ids") == tokenizer.encode(expected, add_special_tokens=False):
            counts["equal"] += 1
            continue
        counts["different"] += 1
        problem = reply.get("error") or first_difference(expected, tokenizer.decode(reply["input_ids"]))
        print(f"{label}: {request.name}: {problem}")
    return counts


def check_replies(tina: str, model: Path, label: str) -> Counter[str]:
    """Prints the template's replies if Tina can't read them, and counts the outcome."""
    (model / "rows.jsonl").write_text(json.dumps({"question": "Why?", "answer": "4"}) + "\n")
    (model / "run.toml").write_text(RUN)
    ended = subprocess.run([tina, "data", "run.toml", "--json"], cwd=model, capture_output=True, text=True, check=False)
    if ended.returncode != 0:
        # Some templates accept only content parts, or other kinds of conversations.
        return Counter(["without a prompt"])

    replies = json.loads(ended.stdout)["replies"]
    if "can't" in replies or "only simple" in replies:
        print(f"{label}: {replies}")
        return Counter(["unreadable"])
    return Counter(["with readable calls" if "calls are read" in replies else "without calls"])


def main() -> None:
    tina = os.path.abspath(sys.argv[1])
    folders = sys.argv[2:] or [str(distribution("trl").locate_file("trl/chat_templates"))]
    files = [file for folder in folders for file in sorted(Path(folder).glob("*.jinja"))]
    # Templates print the local date in transformers, and that of UTC in Tina.
    os.environ["TZ"] = "UTC"
    time.tzset()

    counts: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as temporary:
        model = Path(temporary)
        write_model(model)
        default, tool_use = model / "chat_template.jinja", model / "additional_chat_templates/tool_use.jinja"
        for file, other in zip(files, reversed(files), strict=True):
            default.write_bytes(file.read_bytes())
            tool_use.unlink(missing_ok=True)
            counts += compare(tina, model, file.name)
            counts += check_replies(tina, model, file.name)

            default.write_text(other.read_text(encoding="utf-8"), encoding="utf-8", newline="\r\n")
            tool_use.write_text(file.read_text(encoding="utf-8"), encoding="utf-8", newline="\r\n")
            counts += compare(tina, model, f"{other.name} with {file.name} as tool_use, in CR LF")

    print(f"{len(files)} templates:", ", ".join(f"{count} {outcome}" for outcome, count in counts.items()))
    if counts["different"] or counts["unreadable"] or not counts["equal"] or not counts["with readable calls"]:
        sys.exit(1)


if __name__ == "__main__":
    main()
