"""Removes the `None` with which a `datasets.Dataset` gives each dict of a column the keys of all others."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def without_padding(value: Any, tools: Sequence[Any] = (), schema: Mapping[str, Any] | None = None) -> Any:
    """Keeps the arguments that one of `tools` requires, which were written as `None`, and a message's `content`."""
    schema = schema if isinstance(schema, Mapping) else {}
    if isinstance(value, list):
        return [without_padding(item, tools, schema.get("items")) for item in value]
    if not isinstance(value, Mapping):
        return value

    kept = schema.get("required") or (["content"] if value.get("role") else [])
    parameters = _parameters(value.get("name"), tools)
    properties = schema.get("properties") or {}
    return {
        key: without_padding(member, tools, parameters or properties.get(key))
        for key, member in value.items()
        if member is not None or key in kept
    }


def _parameters(name: Any, tools: Sequence[Any]) -> Any:
    functions = (tool.get("function", tool) for tool in tools if isinstance(tool, Mapping))
    return next((function.get("parameters") for function in functions if name and function.get("name") == name), None)
