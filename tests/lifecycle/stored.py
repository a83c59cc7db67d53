"""Reads what a run has left in its folder."""

import hashlib
import json
import sqlite3
import sys
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from schema import Settings, flattened
from shell import Shell

if sys.version_info >= (3, 11):
    import tomllib
else:
    from pip._vendor import tomli as tomllib


@dataclass
class Completion:
    step: int
    group: int
    text: str
    tokens: int
    rewards: dict[str, Any]


@dataclass
class Snapshot:
    settings: Settings = field(default_factory=dict)
    status: dict[str, Any] = field(default_factory=dict)
    # The SHA-256 of each step's adapter, as the journal records it and as the files have it.
    digests: dict[int, str] = field(default_factory=dict)
    adapters: dict[int, str] = field(default_factory=dict)
    links: dict[str, int] = field(default_factory=dict)
    completions: list[Completion] = field(default_factory=list)
    fork_steps: set[int] = field(default_factory=set)

    @property
    def step(self) -> int:
        return max(self.digests, default=0)

    @property
    def reason(self) -> str | None:
        return (self.status.get("end") or {}).get("reason")

    @property
    def results(self) -> dict[int, dict[str, Any]]:
        """The evaluations that aren't superseded."""
        return {record["step"]: record for record in self.status.get("evals", []) if not record["superseded"]}


def parse_value(text: str) -> Any:
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text


def read_settings(path: Path) -> Settings:
    settings: Settings = {}
    for section, table in tomllib.loads(path.read_text()).items():
        if isinstance(table, dict):
            settings |= {f"{section}.{key}": value for key, value in table.items()}
        else:
            settings[section] = table
    return settings


def read_run(shell: Shell, name: str) -> Snapshot:
    folder = shell.folder / "runs" / name
    run = Snapshot(flattened(read_settings(folder / "config.toml")))
    run.status = json.loads(shell.query("status", f"runs/{name}", "--json").splitlines()[0])

    with closing(sqlite3.connect(f"{(folder / 'run.db').as_uri()}?mode=ro", uri=True)) as journal:
        run.digests = {step: digest.hex() for step, digest in journal.execute("SELECT step, digest FROM steps")}
        for (forks,) in journal.execute("SELECT value FROM meta WHERE key = 'forks'"):
            run.fork_steps = {fork["step"] for fork in json.loads(forks)}
        rows = journal.execute(
            "SELECT step, group_id, c.text, length(c.tokens) / 4, rewards "
            "FROM completions c JOIN prompts USING (group_id) WHERE purpose = 'train'"
        )
        for step, group, text, tokens, rewards in rows:
            run.completions.append(Completion(step, group, text, tokens, json.loads(rewards)))

    for file in folder.glob("adapters/[0-9]*/adapter_model.safetensors"):
        run.adapters[int(file.parent.name)] = hashlib.sha256(file.read_bytes()).hexdigest()
    for link in folder.glob("adapters/[a-z]*"):
        run.links[link.name] = int(link.readlink().name)
    return run
