"""An environment: an agent of OpenAI's Agents SDK, which has to call its tool with the right argument.

Tina starts this program and gives it a task a line (docs/environments.md). The SDK finds the model by the environment
variables that Tina sets, and speaks the Responses API with it.
"""

from __future__ import annotations

import json
import random
import sys

from agents import Agent, ModelSettings, Runner, function_tool, set_tracing_disabled
from agents.exceptions import AgentsException

COLOURS = ["blue", "red", "green", "white", "black", "brown", "yellow", "grey"]


def play(task: dict, seed: int) -> tuple[float, str]:
    """One episode: its reward, and the reason for people."""
    colour = random.Random(seed).choice(COLOURS)

    @function_tool
    def look_at(thing: str) -> str:
        """Tell the colour of a thing."""
        return colour if thing.lower() == task["thing"] else f"There is no {thing}."

    agent = Agent(
        "guide",
        model="tina",
        tools=[look_at],
        tool_use_behavior="stop_on_first_tool",
        model_settings=ModelSettings(tool_choice="required"),
    )
    try:
        said = Runner.run_sync(agent, f"What colour is the {task['thing']}?").final_output
    except AgentsException as error:
        return 0.0, str(error)
    return float(said == colour), f"it said {said!r}, the {task['thing']} is {colour}"


set_tracing_disabled(True)
for line in sys.stdin:
    episode = json.loads(line)
    reward, reason = play(episode["task"], episode["seed"])
    print(json.dumps({"id": episode["id"], "reward": reward, "reason": reason}), flush=True)
