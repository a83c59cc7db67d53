"""Finds the files that a program reads, such as its rules or a word list, without running the program.

A file counts if its path reaches a call, or is in a small file that counts. It doesn't if the program also writes it, as
it does a log or a cache.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import glob
import itertools
import os
import re
from pathlib import Path
from typing import Any

from path_values import ANY, BUILDERS, GLOBS, PathValues, last_name, receiver
from pinned_sources import is_installed

MAX_FILES_PER_PATTERN = 10_000
# Only for these calls does a folder or a pattern count, because any text with a placeholder looks like one.
READS = re.compile(r"open|(read|load|parse|from)(_\w+|txt)?|\w+_(load|file)|genfromtxt|connect|walk")
WRITES = re.compile(r"(write|save|dump|to)(_\w+|txt|z)?|touch|unlink|remove|rmtree|rename|mkdir|makedirs|basicConfig|\w*FileHandler")
# These open a store that the program also writes.
STORES = {"SqliteDict", "Cache"}
CHANGING_SQL = re.compile(r"\s*(create|insert|update|replace|delete)\b", re.IGNORECASE)
# These write to their last argument.
COPIES = {"copy", "copy2", "copyfile", "copytree", "move", "replace"}
# These don't depend on what a file contains, or read only credentials.
INDIFFERENT = {"exists", "isfile", "is_file", "isdir", "is_dir", "print", "insert", "append", "chdir", "load_dotenv"}
# A small file may be a config that names other files.
MAX_CONFIG_BYTES = 1 << 16
SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/")


def operands(call: ast.Call) -> list[ast.expr]:
    return [*receiver(call), *call.args, *(keyword.value for keyword in call.keywords)]


def changes_database(call: ast.Call) -> bool:
    name = last_name(call.func)
    if not name.startswith("execute"):
        return name == "commit"
    constants = [node.value for argument in call.args[:1] for node in ast.walk(argument) if isinstance(node, ast.Constant)]
    return any(isinstance(text, str) and CHANGING_SQL.match(text) for text in constants)


def written_operands(call: ast.Call, values: PathValues, has_commits: bool) -> list[ast.expr]:
    name = last_name(call.func)
    owner = "".join(map(last_name, receiver(call)))
    if name == "open":
        has_write_mode = any(re.fullmatch(r"[rbt]*[wax+][bt+]*", mode) for mode in values.of_any(operands(call)[1:]))
        has_write_flag = any(last_name(node) in ("O_WRONLY", "O_RDWR") for node in ast.walk(call))
        return operands(call) if has_write_mode or has_write_flag or owner in ("shelve", "dbm") else []
    if name in STORES:
        return operands(call)
    if name in COPIES:
        return call.args[-1:]
    # These methods take the content, and not the path.
    if name in ("write", "write_text", "write_bytes"):
        return receiver(call)
    is_written = WRITES.fullmatch(name) or (name == "connect" and has_commits) or (name == "add" and "log" in owner)
    return operands(call) if is_written else []


@functools.cache
def is_run_folder(folder: Path) -> bool:
    return os.path.isfile(folder / "run.db")


class DataFiles:
    def __init__(self, modules: list[tuple[Path, list[ast.stmt]]], settings: dict[str, str]) -> None:
        self.values = PathValues(modules, settings)
        self.code = {path for path, _ in modules}
        self.project_folders = [Path.cwd(), *(path.parent for path, _ in modules)]

    def matches(self, text: str) -> list[Path]:
        pattern = os.path.expanduser(text)
        found = [pattern]
        if ANY in pattern:
            folder, _, rest = pattern.partition(ANY)
            # A pattern needs a fixed part, or else it would stand for the whole project.
            has_own_folder = not self.is_above_code(os.path.dirname(folder))
            if not has_own_folder and not re.search(r"\w", os.path.basename(folder) + rest):
                return []
            every = glob.iglob(glob.escape(pattern).replace(ANY, "*"), recursive=True)
            found = list(itertools.islice(every, MAX_FILES_PER_PATTERN))
        return sorted({Path(os.path.abspath(path)) for path in found if os.path.isfile(path)})

    def is_above_code(self, folder: str) -> bool:
        path = Path(os.path.realpath(folder))
        return any(path == own or path in own.parents for own in self.project_folders)

    def is_data(self, path: Path) -> bool:
        resolved = path.resolve()
        if resolved in self.code or is_installed(resolved) or str(path).startswith(SYSTEM_FOLDERS):
            return False
        # A program of the system differs from one machine to the next.
        is_in_project = any(folder in resolved.parents for folder in self.project_folders)
        return (is_in_project or not os.access(path, os.X_OK)) and not any(map(is_run_folder, path.parents))

    def read_by(self, call: ast.Call) -> list[str]:
        name = last_name(call.func)
        if name in BUILDERS | GLOBS | INDIFFERENT:
            return []
        texts = self.values.of_any(operands(call))
        if not READS.fullmatch(name):
            return [text for text in texts if ANY not in text]
        # A library may load a whole folder, such as that of a model.
        folders = [text for text in texts if ANY not in text and os.path.isdir(text) and not self.is_above_code(text)]
        return texts + [os.path.join(folder, ANY * 2, ANY) for folder in folders]

    def named_in(self, texts: set[str]) -> set[str]:
        """Returns the words of these files that look like paths, from the working folder and from their own."""
        named: set[str] = set()
        for path in {path for text in texts if ANY not in text for path in self.matches(text)}:
            with contextlib.suppress(OSError, UnicodeError):
                if self.is_data(path) and path.stat().st_size <= MAX_CONFIG_BYTES:
                    words = re.findall(r"[\w~./-]+\.\w+", path.read_text("utf-8"))
                    named.update(words, (str(path.parent / word) for word in words))
        return named

    def name_of(self, text: str) -> str:
        """The name doesn't depend on where the project is."""
        path = Path(os.path.abspath(os.path.expanduser(text.replace(ANY, "*"))))
        for folder in self.project_folders:
            if folder in path.parents:
                return str(path.relative_to(folder))
        return "/".join(path.parts[-2:])

    def describe(self) -> list[dict[str, Any]]:
        """Returns the name and the files of each path or pattern."""
        calls = self.values.calls
        has_commits = any(map(changes_database, calls))
        written: set[str] = set()
        read: set[str] = set()
        for call in calls:
            written.update(self.values.of_any(written_operands(call, self.values, has_commits)))
            read.update(self.read_by(call))
        read |= self.named_in(read - written)

        outputs = {path for text in written for path in self.matches(text)}
        named_outputs = {path for text in written if ANY not in text for path in self.matches(text)}
        found: dict[str, list[Path]] = {}
        for text in sorted(read - written):
            # A pattern of outputs, such as f"{step}.json", doesn't hide a file that is read by its name.
            excluded = outputs if ANY in text else named_outputs
            if paths := [path for path in self.matches(text) if path not in excluded and self.is_data(path)]:
                found.setdefault(self.name_of(text), []).extend(paths)
        return [{"name": name, "paths": sorted(set(map(str, paths)))} for name, paths in found.items()]
