"""Compares the answers of exported models in llama.cpp, Ollama and transformers with those of `tina serve`.

Each case is a task and a chat template. Clients send no sampling parameters, so the export's defaults are tested too.
"""

import contextlib
import io
import json
import os
import random
import re
import runpy
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tomllib

Json = dict[str, Any]
Request = tuple[list[Json], list[Json]]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPTS = 50
MIN_EQUAL = 48
STEPS = 12
TIMEOUT = 900

# This template has the traits of Qwen3's: it lists tools itself, and closes an empty thought if thinking is off.
QWEN_TEMPLATE = r"""{%- set system = messages[0].content if messages[0].role == "system" else "" %}
{%- if tools %}
{{- "<|im_start|>system\n" + (system + "\n\n" if system else "") + "<tools>\n" }}
{%- for tool in tools %}{{ tool | tojson }}{{ "\n" }}{% endfor %}
{{- "</tools>\nWrite each call as JSON between <tool_call> and </tool_call>.<|im_end|>\n" }}
{%- elif system %}
{{- "<|im_start|>system\n" + system + "<|im_end|>\n" }}
{%- endif %}
{%- for message in messages %}
{%- if message.role == "tool" %}
{{- "<|im_start|>user\n<tool_response>\n" + message.content + "\n</tool_response><|im_end|>\n" }}
{%- elif message.role != "system" %}
{{- "<|im_start|>" + message.role + "\n" + (message.content or "") }}
{%- for call in message.tool_calls or [] %}
{{- ("" if loop.first else "\n") + '<tool_call>\n{"name": "' + call.function.name + '", "arguments": ' }}
{{- call.function.arguments | tojson }}
{{- "}\n</tool_call>" }}
{%- endfor %}
{{- "<|im_end|>\n" }}
{%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}
{{- "<|im_start|>assistant\n" }}
{%- if enable_thinking is defined and enable_thinking is false %}{{ "<think>\n\n</think>\n\n" }}{% endif %}
{%- endif %}"""
QWEN_SAMPLING = {"do_sample": True, "temperature": 0.7, "top_p": 0.8, "top_k": 20, "repetition_penalty": 1.1}

NAMES = ["Ada", "Bruno", "Chen", "Dara", "Emil", "Farah", "Goran", "Hana"]
ITEMS = ["lamps", "chairs", "mugs", "cables", "towels", "shelves"]
ROOMS = ["kitchen", "office", "bedroom", "garage", "hall", "attic", "cellar", "porch"]
TICKETS = {
    "billing": ["I was charged twice for the {}", "The invoice for the {} is wrong"],
    "shipping": ["The {} have not arrived", "Where is the parcel with my {}"],
    "returns": ["I want to send the {} back", "The {} are broken, please take them back"],
}


def tool(name: str, description: str, **types: str) -> Json:
    properties = {argument: {"type": kind} for argument, kind in types.items()}
    parameters = {"type": "object", "properties": properties, "required": list(types)}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


TOOLS = [
    tool("dim", "Dims a light.", room="string", level="integer"),
    tool("heat", "Heats a room.", room="string", degrees="integer"),
]


def label_row(rng: random.Random) -> Json:
    label = rng.choice(list(TICKETS))
    text = rng.choice(TICKETS[label]).format(rng.choice(ITEMS))
    return {"text": f"{text}. Order {rng.randint(100, 999)}, {rng.choice(NAMES)}", "label": label}


def record_row(rng: random.Random) -> Json:
    name, item, count = rng.choice(NAMES), rng.choice(ITEMS), rng.randint(2, 99)
    return {"text": f"{name} would like {count} {item}.", "output": {"name": name, "item": item, "count": count}}


def tools_row(rng: random.Random) -> Json:
    room, number = rng.choice(ROOMS), rng.randint(10, 90)
    text, name, argument = rng.choice(
        [
            (f"Dim the {room} to {number} percent", "dim", "level"),
            (f"Warm the {room} to {number} degrees", "heat", "degrees"),
        ]
    )
    return {"query": text, "answers": [{"name": name, "arguments": {"room": room, argument: number}}]}


ROWS: dict[str, Callable[[random.Random], Json]] = {"label": label_row, "record": record_row, "tools": tools_row}


def run(*command: str) -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return done.stdout


def tina(*arguments: str) -> str:
    return run(os.environ["TINA"], *arguments)


def model_source(template: str) -> str:
    if template == "smollm2":
        return f"hf:{MODEL}"
    if not Path("qwen").exists():
        from huggingface_hub import hf_hub_download

        Path("qwen").mkdir()
        for name in ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]:
            shutil.copy(hf_hub_download(MODEL, name), "qwen")
        Path("qwen/chat_template.jinja").write_text(QWEN_TEMPLATE)
        Path("qwen/generation_config.json").write_text(json.dumps({"eos_token_id": 2, **QWEN_SAMPLING}))
    return "qwen"


def train(case: str) -> list[str]:
    """Trains a run unless it exists, and returns questions that it hasn't seen."""
    task, template = case.split("-")
    rng = random.Random(1)
    rows = {next(iter(row.values())): row for row in (ROWS[task](rng) for _ in range(500))}
    if not Path("runs", case).exists():
        Path(f"{case}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in list(rows.values())[PROMPTS:]))
        Path("tools.json").write_text(json.dumps(TOOLS))
        tools = ["--tools", "tools.json"] if task == "tools" else []
        tina("init", f"{case}.jsonl", "--model", model_source(template), "--overwrite", *tools)
        settings = [f"run.steps={STEPS}", f"sft.steps={STEPS}", "algorithm.prompts_per_step=16", "data.held_out=8", "eval.every=0"]
        settings.append("learner.optimizer=muon")
        if task == "record":
            settings.append('data.system_prompt=You take "orders".')
        tina("up", f"{case}.toml", "--json", *(f"--set={setting}" for setting in settings))
    return list(rows)[:PROMPTS]


def complete_request(case: str, question: str) -> Request:
    """Returns the request of a client that sends the instruction, the system message and the tools itself."""
    data = tomllib.loads(Path(f"{case}.toml").read_text())["data"]
    messages = [{"role": "user", "content": data.get("prompt_template", "{question}").format(question=question)}]
    if case.startswith("record"):
        messages.insert(0, {"role": "system", "content": 'You take "orders".'})
    return messages, TOOLS if case.startswith("tools") else []


@contextlib.contextmanager
def server(command: str, ready: str) -> Iterator[str]:
    """Runs a shell command with a free port in place of PORT, and yields its URL when `ready` responds."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    url = f"http://127.0.0.1:{port}"
    with open("server.log", "w") as log:
        process = subprocess.Popen(["bash", "-c", "exec env " + command.replace("PORT", port)], stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + TIMEOUT
        while True:
            assert process.poll() is None and time.monotonic() < deadline, Path("server.log").read_text()
            with contextlib.suppress(OSError), urllib.request.urlopen(url + ready, timeout=TIMEOUT):
                break
            time.sleep(0.2)
        yield url
    finally:
        process.terminate()
        process.wait()


def normalized(text: str, calls: list[Json] | None = None) -> str:
    """Writes an answer in one form, whether a program has parsed its tool calls or left them as text."""
    found = [call["function"] for call in calls or []]
    with contextlib.suppress(ValueError):
        found += [json.loads(call) for call in re.findall(r"<tool_call>(.*?)</tool_call>", text, re.DOTALL)]
    if not found:
        return text.strip()
    pairs = [(call.get("name"), call.get("arguments")) for call in found]
    parsed = [(name, json.loads(values) if isinstance(values, str) else values) for name, values in pairs]
    return json.dumps(parsed, sort_keys=True)


def chat(url: str, request: Request, **fields: Any) -> str:
    messages, tools = request
    body = {"messages": messages, "stream": False, **fields, **({"tools": tools} if tools else {})}
    sent = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(sent, timeout=TIMEOUT) as response:
        reply = json.load(response)
    message = reply.get("message") or reply["choices"][0]["message"]
    return normalized(message.get("content") or "", message.get("tool_calls"))


def chat_all(url: str, requests: list[Request], **fields: Any) -> list[str]:
    with ThreadPoolExecutor(PROMPTS) as pool:
        return list(pool.map(lambda request: chat(url, request, **fields), requests))


class Comparison:
    """The requests of one case, with Tina's answers to them."""

    def __init__(self, case: str) -> None:
        self.case = case
        self.failures: list[str] = []
        questions = train(case)
        bare: list[Request] = [([{"role": "user", "content": question}], []) for question in questions]
        complete = [complete_request(case, question) for question in questions]
        self.requests = {"bare question": bare, "whole prompt": complete}
        with self.tina_server() as url:
            self.expected = chat_all(f"{url}/v1/chat/completions", complete, temperature=0)
        assert len(set(self.expected)) > 2, "the model gives too few different answers for a comparison"
        if not case.startswith("tools"):
            earlier = [{"role": "user", "content": questions[0]}, {"role": "assistant", "content": self.expected[0]}]
            self.requests["later turn"] = [(earlier + messages, []) for messages, _ in bare]

    def tina_server(self) -> contextlib.AbstractContextManager[str]:
        return server(f"{os.environ['TINA']} serve runs/{self.case} --listen 127.0.0.1:PORT", "/v1/models")

    def compare(self, program: str, answer: Callable[[list[Request]], list[str]]) -> None:
        for name, requests in self.requests.items():
            pairs = zip(self.expected, answer(requests), strict=True)
            different = [pair for pair in pairs if pair[0] != pair[1]]
            line = f"{self.case}, {program}, {name}: {PROMPTS - len(different)} of {PROMPTS}"
            print(line, *different[:1], flush=True)
            if PROMPTS - len(different) < MIN_EQUAL:
                self.failures.append(line)

    def export(self, to: str, *options: str) -> None:
        tina("export", self.case, "--adapter", "latest", "--overwrite", "--out", to, *options)

    def check_card(self, program: str, printed: str, expected: str) -> None:
        """Checks what the card's own example printed."""
        is_equal = expected in printed or normalized(printed) == expected
        print(f"{self.case}, {program}, the card's example: {'equal' if is_equal else (expected, printed)}", flush=True)
        if not is_equal:
            self.failures.append(f"{self.case}, {program}, the card's example")

    def check_transformers(self) -> str:
        """Returns Tina's answer to the card's example."""
        self.export("merged")
        printed, names = run_python_of_card("merged")
        with self.tina_server() as url:
            request = complete_request(self.case, names["messages"][-1]["content"])
            expected = chat(f"{url}/v1/chat/completions", request, temperature=0)
        self.check_card("transformers", printed, expected)
        self.compare("transformers", Generator(names["model"], names["tokenizer"]).answer)
        self.export("adapter", "--format", "peft")
        tina("export", self.case, "--adapter", "base", "--overwrite", "--out", "base")
        self.check_card("PEFT", run_python_of_card("adapter")[0], expected)
        return expected

    def check_llama_cpp(self, expected: str) -> None:
        cli, serve = command_of_card("llama-cli "), command_of_card("llama-server ")
        self.check_card("llama.cpp", run("bash", "-c", cli), expected)
        # conda-forge's build has no vector instructions, so it is only usable with large batches.
        with server(f"{serve} --port PORT --parallel {PROMPTS} --ctx-size {512 * PROMPTS}", "/health") as url:
            self.compare("llama.cpp", lambda requests: chat_all(f"{url}/v1/chat/completions", requests))

    def check_ollama(self, expected: str) -> None:
        create, ask = command_of_card("ollama create "), command_of_card("ollama run ")
        # Ollama's threads wait by spinning, which is very slow on a machine that is shared.
        with open("model.Modelfile", "a") as modelfile:
            modelfile.write("PARAMETER num_thread 1\n")
        home = Path("ollama").absolute()
        with server(f"HOME={home} OLLAMA_NO_CLOUD=1 OLLAMA_HOST=127.0.0.1:PORT ollama serve", "/api/version") as url:
            client = f"HOME={home} OLLAMA_HOST={url}"
            run("bash", "-c", f"{client} {create}")
            self.check_card("Ollama", run("bash", "-c", f"{client} {ask} --nowordwrap"), expected)
            self.compare("Ollama", lambda requests: chat_all(f"{url}/api/chat", requests, model="model"))
        shutil.rmtree(home)


def command_of_card(start: str) -> str:
    return next(line for line in Path("model.README.md").read_text().splitlines() if line.startswith(start))


def run_python_of_card(folder: str) -> tuple[str, Json]:
    """Runs the Python code of a model card, and returns its output and its variables."""
    code = Path(folder, "README.md").read_text().split("```python\n")[1].split("\n```")[0]
    Path("card.py").write_text(code)
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        names = runpy.run_path("card.py")
    return printed.getvalue(), names


class Generator:
    """Answers requests with transformers. Requests that give the same tokens are generated only once."""

    def __init__(self, model: Any, tokenizer: Any) -> None:
        # Most CPUs emulate bf16, which takes several times as long.
        self.model = model.float()
        self.tokenizer = tokenizer
        self.tokenizer.padding_side = "left"
        self.answers: dict[str, list[str]] = {}

    def answer(self, requests: list[Request]) -> list[str]:
        inputs = self.tokenizer.apply_chat_template(
            [messages for messages, _ in requests],
            tools=requests[0][1] or None,
            add_generation_prompt=True,
            padding=True,
            return_dict=True,
            return_tensors="pt",
        )
        key = str(inputs["input_ids"].tolist())
        if key not in self.answers:
            tokens = self.model.generate(**inputs)[:, inputs["input_ids"].shape[1] :]
            texts = self.tokenizer.batch_decode(tokens, skip_special_tokens=True)
            self.answers[key] = [normalized(text) for text in texts]
        return self.answers[key]


def main() -> None:
    folder, *cases = sys.argv[1:]
    Path(folder).mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    failures = []
    for case in cases or [f"{task}-{template}" for task in ROWS for template in ["smollm2", "qwen"]]:
        comparison = Comparison(case)
        expected = comparison.check_transformers()
        comparison.export("model.gguf")
        comparison.check_llama_cpp(expected)
        comparison.check_ollama(expected)
        failures += comparison.failures
    assert not failures, "\n".join(failures)


if __name__ == "__main__":
    main()
