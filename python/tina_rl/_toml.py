"""Writes Tina's config. The standard library can only read TOML."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any


def dumps(keys: Mapping[str, Any]) -> str:
    """Formats keys with dotted names, such as `run.steps`. A key whose value is `None` is left unset."""
    return "".join(f"{key} = {format_value(value)}\n" for key, value in keys.items() if value is not None)


def read_plain_value(text: str, key: str) -> Any:
    """Reads back a string, a number or a list of them that `dumps` has written. Returns `None` if the key is unset."""
    values = (line.removeprefix(f"{key} = ") for line in text.split("\n") if line.startswith(f"{key} = "))
    return json.loads(next(values, "null"))


def format_value(value: Any) -> str:
    if isinstance(value, Mapping):
        entries = (f"{format_value(key)} = {format_value(item)}" for key, item in value.items() if item is not None)
        return "{" + ", ".join(entries) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(format_value(item) for item in value) + "]"
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if hasattr(value, "item"):
        value = value.item()  # This converts the scalars of NumPy and PyTorch.
    # JSON's strings, numbers and booleans are also valid TOML, except for an unescaped DEL character.
    return json.dumps(value, ensure_ascii=False, allow_nan=False).replace("\x7f", "\\u007f")


def flatten_sections(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Turns `{"run": {"seed": 1}}` into `{"run.seed": 1}`, so that a section is extended and not replaced."""
    flat: dict[str, Any] = {}
    for name, value in keys.items():
        if "." not in name and isinstance(value, Mapping):
            flat.update({f"{name}.{key}": item for key, item in value.items()})
        else:
            flat[name] = value
    return flat
