"""Prints the version of each package that the backend needs, or null. Importing them would take seconds."""

from __future__ import annotations

import importlib.metadata
import json
import sys


def version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


print(json.dumps([[package, version(package)] for package in sys.argv[1:]]))
