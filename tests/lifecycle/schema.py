"""Reads the config keys from the binary's own reference, and draws values from their types and ranges."""

import json
import re
from dataclasses import dataclass
from fnmatch import fnmatch
from random import Random
from typing import Any

# A config is a flat dictionary with dotted keys, as in `--set`.
Settings = dict[str, Any]
UNSET = {"unset": True}

NEVER_DRAWN = (
    # The actions set these.
    "run.name run.dir run.steps run.max_hours run.max_reward_outage_s cost.* cluster.launch "
    # These need other hardware, programs or hosts, or they open ports.
    "model.backend *device *devices *_transport *.url *listen *_port cluster.advertise cluster.tls_* environment.* "
    # `tina up` ignores these.
    "sweep.*"
)

# A type doesn't say which texts and lists make sense. The numbers here keep a run small.
EXAMPLES: dict[str, list[Any]] = {
    "run.threads": [1, 2, 3],
    "run.trackers": [["tensorboard"]],
    "model.source": ["model"],
    "data.source": ["problems.jsonl", "other.jsonl"],
    "data.held_out_source": ["other.jsonl"],
    "data.held_out_filter": [['answer in ["3", "4", "5"]']],
    "data.held_out_by": ["answer"],
    "data.prompt_template": ["Q: {question}", "{question}?"],
    "data.answer_template": ["={answer}"],
    "data.system_prompt": ["Hi"],
    "data.filter": [['answer != "3"']],
    "data.pass_rate": [[0.0, 1.0], [0.0, 0.8]],
    "data.epochs": [1.0, 2.0],
    "sampling.stop": [["e"], ["$", "k"]],
    "sampling.stop_token_ids": [[40, 41]],
    "sampling.choices": [["a", "7", "xy"]],
    "sampling.regex": ["[a-z0-9]{1,2}"],
    "sampling.schema": ['{"enum":[1,2,3]}'],
    "sft.source": ["other.jsonl"],
    "sft.filter": [['answer != "3"']],
    "teacher.source": ["teacher"],
    "teacher.system_prompt": ["Hint"],
    "learner.ranks": [0, 1, 2],
    "rollout.workers": [[{"device": "cpu", "slots": 3}], [{"device": "cpu"}, {"device": "cpu"}]],
}
# Any other text gets a value that can't be a host. Tina mostly refuses it, so these keys are drawn less often.
ANY_TEXT = "./missing"


@dataclass
class Key:
    name: str
    values: list[Any]

    @property
    def weight(self) -> float:
        return 0.15 if self.values in ([ANY_TEXT], [[ANY_TEXT]]) else 1.0


def parse_keys(reference: str) -> list[Key]:
    """Parses the output of `tina check --keys`. Of a reward, it takes the keys that all kinds have."""
    keys = []
    section = None
    for line in reference.splitlines():
        if line.startswith("#"):
            heading = re.match(r"## `(\[+)(\w+)", line)
            section = heading and heading[2] + (".0" if heading[1] == "[[" else "")
        elif section and line.startswith("| `"):
            name, kind, default, unit, limits = (cell.strip(" `") for cell in line.split("|")[1:6])
            name = f"{section}.{name}"
            if name != "reward.0.kind" and not matches(name, NEVER_DRAWN):
                keys.append(Key(name, EXAMPLES.get(name) or values_of(kind, default, unit, limits)))

    unknown = EXAMPLES.keys() - {key.name for key in keys}
    assert not unknown, f"the reference lacks {unknown}"
    return keys


def values_of(kind: str, default: str, unit: str, limits: str) -> list[Any]:
    names = re.findall(r'"([^"]+)"', kind)
    if kind.startswith("one of"):
        return names
    if kind.startswith("a list"):
        return [[name] for name in names or [ANY_TEXT]]
    if kind == "true or false":
        return [default != "true"]
    if not kind.startswith(("an integer", "a number")):
        return [ANY_TEXT]

    # A shorter timeout would make the result depend on the machine's load.
    if unit in ("s", "ms"):
        return [600 if default == "unset" else 2 * json.loads(default)]
    if unit in ("MB", "MiB"):
        return [256, 512]
    bounds = [json.loads(number) for number in re.findall(r"\d+(?:\.\d+)?", limits)]
    numbers: list[Any] = [1, 2, 3, 5] if kind.startswith("an integer") else [0.002, 0.05, 0.5, 0.9, 1.5]
    if len(bounds) == 1:
        bounds = [0, *bounds] if "at most" in limits else [*bounds, float("inf")]
    return [number for number in numbers if not bounds or bounds[0] <= number <= bounds[1]] or bounds[:1]


def draw_key(rng: Random, keys: list[Key]) -> Settings:
    (key,) = rng.choices(keys, [key.weight for key in keys])
    return {key.name: rng.choice(key.values)}


def matches(key: str, patterns: str) -> bool:
    """The glob patterns are separated by spaces."""
    return any(fnmatch(key, pattern) for pattern in patterns.split())


def to_toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ",".join(f"{key}={to_toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(to_toml, value)) + "]"
    return json.dumps(value)


def merged(settings: Settings, changes: Settings) -> Settings:
    """Applies changes as `--set` does. The rewards stay one list, as in a file."""
    result = dict(settings)
    for key, value in changes.items():
        if not key.startswith("reward."):
            result[key] = value
            continue
        _, index, name = key.split(".")
        result["reward"] = [dict(reward) for reward in result.get("reward", [{}])]
        result["reward"][int(index)][name] = value
    return result


def flattened(settings: Settings) -> Settings:
    """Gives each key of each reward its own entry."""
    flat = dict(settings)
    for index, reward in enumerate(flat.pop("reward", [])):
        flat |= {f"reward.{index}.{key}": value for key, value in reward.items()}
    return flat
