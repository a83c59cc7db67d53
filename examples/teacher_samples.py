"""Has a run's model answer the questions of a dataset, and prints the answers as a dataset for SFT.

    tina serve runs/countdown &
    python3 examples/teacher_samples.py runs/countdown examples/countdown/train.jsonl --count 1536 > samples.jsonl

The teacher is prompted as it was trained. Questions are repeated if there are too few. This needs Python 3.11.
"""

import argparse
import json
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import tomllib

CONCURRENT_REQUESTS = 64
TIMEOUT_SECONDS = 3600


def first_choice(url: str, body: dict[str, Any]) -> Any:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)["choices"][0]


def sample(url: str, config: dict[str, Any], question: str, seed: int) -> str:
    """Returns the teacher's answer. It is empty if it was truncated, which SFT would take for an ending."""
    data, sampling = config["data"], config["sampling"]
    body = {"temperature": 1, "max_tokens": sampling["max_tokens"], "stop": sampling["stop"], "seed": seed}

    if data["chat"]:
        # The server adds the run's system prompt and its prompt template.
        choice = first_choice(f"{url}/chat/completions", body | {"messages": [{"role": "user", "content": question}]})
        reasoning, text = choice["message"].get("reasoning_content"), choice["message"]["content"] or ""
        if reasoning and text:
            text = f"<think>\n{reasoning}\n</think>\n{text}"
    else:
        prompt = data.get("prompt_template", "{question}").format(question=question)
        choice = first_choice(f"{url}/completions", body | {"prompt": prompt})
        text = choice["text"]
    return "" if choice["finish_reason"] == "length" else str(text)


def main() -> None:
    parser = argparse.ArgumentParser(description="Sample a teacher's answers for SFT.")
    parser.add_argument("run", type=Path, help="the folder of the run that is served")
    parser.add_argument("dataset", type=Path, help="a JSONL file")
    parser.add_argument("--count", type=int, required=True, help="the number of samples")
    parser.add_argument("--field", default="question", help="the field with the question")
    parser.add_argument("--url", default="http://127.0.0.1:7470/v1")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()

    config = tomllib.loads((options.run / "config.toml").read_text("utf-8"))
    rows = [json.loads(line) for line in options.dataset.read_text("utf-8").splitlines() if line.strip()]
    questions = list(islice(cycle(row[options.field] for row in rows), options.count))

    def answer(index: int) -> str:
        return sample(options.url, config, questions[index], options.seed * options.count + index).strip()

    with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
        answers = list(pool.map(answer, range(len(questions))))

    for question, text in zip(questions, answers, strict=True):
        if text:
            print(json.dumps({"question": question, "answer": text}))
    if empty := answers.count(""):
        print(f"{empty} empty or truncated answers were left out", file=sys.stderr)


if __name__ == "__main__":
    main()
