"""Finds the commands in Tina's output."""

import re
import shlex

from shell import Shell

# A command is in backticks, or it ends a line after an indentation or a colon.
COMMAND = re.compile(r"`tina ([^`\n]+)`|(?:^ +|: )(?:\S*/)?tina ([^`\n]+)$", re.MULTILINE)
OVERRIDES = re.compile(r"\((--set [^()]+)\)")
PLACEHOLDER = re.compile(r"\b[A-Z]{3,}\b")
SERVERS = ("serve", "show")


def find_commands(output: str, config: str) -> list[list[str]]:
    """Overrides without a command are checked against `config`."""
    commands = []
    for quoted, plain in COMMAND.findall(output):
        words = shlex.split(quoted or plain)
        # Prose also mentions commands by their name alone.
        if any("runs/" in word or ".toml" in word for word in words) and not PLACEHOLDER.search(quoted):
            commands.append(words)
    for overrides in OVERRIDES.findall(output):
        if not PLACEHOLDER.search(overrides):
            commands.append(["check", config, *shlex.split(overrides)])
    return commands


def failure_of(shell: Shell, command: list[str]) -> str | None:
    """Runs a command other than `tina up`, and returns its output if it fails."""
    if command[0] in SERVERS:
        with shell.start([*command, "--listen", "127.0.0.1:0"]) as server:
            shell.comment("once it listens: kill")
            return None if server.wait_for(r"http://127\.0\.0\.1:\d+") else server.output
    if "--out" in command:
        # An export doesn't overwrite an earlier one.
        shell.sh("rm -rf model.* ./*-merged")
    with shell.start(command) as process:
        return None if process.finish() == 0 else process.output
