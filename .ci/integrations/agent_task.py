"""The parts of `.ci/integrations/agents`: `mcp` serves one tool, `rows` prints problems that teach it, `ask` tries an agent, and `play` does
so as an environment."""

import json
import random
import subprocess
import sys
from typing import Any

SCHEMA = {"type": "object", "properties": {"locker": {"type": "string"}}, "required": ["locker"]}
DESCRIPTION = "Look up the code of a locker."
NAME = "mcp__demo__lookup"


def code_of(locker: str) -> str:
    return str(random.Random(locker).randrange(1000, 10000))


def serve_mcp() -> None:
    for line in sys.stdin:
        message = json.loads(line)
        asked = message.get("params", {})
        code = code_of(asked.get("arguments", {}).get("locker", ""))
        about = {"capabilities": {"tools": {}}, "serverInfo": {"name": "demo", "version": "1"}}
        results = {
            "initialize": {"protocolVersion": asked.get("protocolVersion"), **about},
            "tools/list": {"tools": [{"name": "lookup", "description": DESCRIPTION, "inputSchema": SCHEMA}]},
            "tools/call": {"content": [{"type": "text", "text": f"The code is {code}."}]},
        }
        if "id" in message:
            answer = {"jsonrpc": "2.0", "id": message["id"], "result": results.get(message["method"], {})}
            print(json.dumps(answer), flush=True)


def print_rows() -> None:
    """Prints requests that need the tool, among other tools as agents have them, and answers to its results."""
    chance = random.Random(1)
    others = ["read_file", "list_mcp_resources", "run_command", "view_image", "ask_user", "Placeholder"]
    for number in range(120):
        tools = [{"name": name, "description": name.replace("_", " ")} for name in chance.sample(others, number % 4)]
        lookup: dict[str, Any] = {"name": NAME, "description": DESCRIPTION, "parameters": SCHEMA}
        tools.insert(chance.randrange(len(tools) + 1), lookup)
        locker = chance.choice("ACDEFGHKMT") + str(chance.randrange(100))
        call = {"name": NAME, "arguments": {"locker": locker}}
        messages: list[dict[str, Any]] = [
            {"role": "system", "content": "Use your tools."},
            {"role": chance.choice(["system", "user"]), "content": f"The working directory is /work/{number}."},
            {"role": "user", "content": f"What is the code of locker {locker}?"},
        ]
        answer = json.dumps([call])
        if number % 3 == 0:
            answer = f"The code is {code_of(locker)}."
            messages.append({"role": "assistant", "tool_calls": [{"function": call}]})
            messages.append({"role": "tool", "content": chance.choice(["", "Output:\n"]) + answer})
        print(json.dumps({"messages": messages, "tools": tools, "answer": answer}))


def solves(agent: str) -> bool:
    """Whether an agent, which is a command, finds a code that only the tool knows."""
    asked = [agent, "What is the code of locker B7?"]
    said = subprocess.run(asked, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=False).stdout
    print(said, file=sys.stderr)
    return code_of("B7") in said


def play() -> None:
    for line in sys.stdin:
        episode = json.loads(line)
        print(json.dumps({"id": episode["id"], "reward": solves(episode["task"]["agent"])}), flush=True)


if sys.argv[1] == "ask":
    sys.exit(not solves(sys.argv[2]))
{"mcp": serve_mcp, "rows": print_rows, "play": play}[sys.argv[1]]()
