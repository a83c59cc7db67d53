"""Finds the user's modules that a program can import, and the data files that it reads, without running the program.

The one argument is a JSON list with the `path` or `module` of each program, and with its `function` and `kwargs` if
Tina calls a function of it. The output has one entry for each, or null if its file can't be parsed.

A module that is included without need only makes an edit count as a change of the reward, so every doubt includes it.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib.util
import json
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from data_files import DataFiles
from path_values import FUNCTIONS, last_name
from pinned_sources import is_installed
from reward_source import constants, walk

# Code that uses one of these can reach any name of its file.
REFLECTION = {"globals", "locals", "vars", "eval", "exec", "modules", "import_module", "__import__"}
IMPORTS_BY_NAME = {"import_module", "__import__", "run_module"}
IMPORTS_BY_PATH = {"spec_from_file_location", "SourceFileLoader", "run_path"}
WRITES = {"write", "write_text", "write_bytes", "writelines", "copy", "copyfile", "move", "rename"}
PATH_MODULES = {"os", "os.path", "pathlib", "sys"}
# Python 3.9 lacks this list.
STANDARD_MODULES = getattr(sys, "stdlib_module_names", ())


def names_in(nodes: Iterable[ast.AST]) -> set[str]:
    return set(map(last_name, walk(nodes)))


def strings_in(nodes: Iterable[ast.AST]) -> list[str]:
    return [value for value in constants(nodes) if isinstance(value, str)]


def calls_of(names: set[str], nodes: Iterable[ast.AST]) -> list[ast.Call]:
    return [node for node in walk(nodes) if isinstance(node, ast.Call) and last_name(node.func) in names]


def has_call(node: ast.AST) -> bool:
    return any(isinstance(inner, ast.Call) for inner in ast.walk(node))


def only_defines(statement: ast.stmt) -> set[str] | None:
    """Returns the names that a statement binds, or None if it may have another effect."""
    if isinstance(statement, FUNCTIONS):
        is_plain = not statement.decorator_list and not has_call(statement.args) and not statement.name.endswith("__")
        return {statement.name} if is_plain else None
    if isinstance(statement, (ast.Assign, ast.AnnAssign)) and not has_call(statement):
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
        return set(map(last_name, targets)) if all(isinstance(target, ast.Name) for target in targets) else None
    if isinstance(statement, ast.Import) and all(alias.name in STANDARD_MODULES for alias in statement.names):
        return {alias.asname or alias.name for alias in statement.names}
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):
        return set()
    return None


def used_statements(tree: ast.Module, function: str) -> list[ast.stmt]:
    """Leaves out the functions and constants that only the file's other rewards use."""
    defined = [only_defines(statement) for statement in tree.body]
    needed = {function}
    while True:
        used = [tree.body[at] for at, names in enumerate(defined) if names is None or names & needed]
        mentioned = names_in(used)
        if mentioned & REFLECTION:
            return tree.body
        if mentioned <= needed:
            return used
        needed |= mentioned


def text_digest(source: bytes, statements: list[ast.stmt]) -> str:
    """Hashes the text, because the syntax tree differs between versions of Python."""
    lines = source.splitlines()
    digest = hashlib.sha256()
    for statement in statements:
        first = min(node.lineno for node in [statement, *getattr(statement, "decorator_list", [])])
        digest.update(b"\n".join(lines[first - 1 : statement.end_lineno]) + b"\0")
    return digest.hexdigest()


def runnable(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yields all nodes, except for those that only a type checker reads."""
    waiting = list(nodes)
    while waiting:
        node = waiting.pop()
        yield node
        is_for_types = isinstance(node, ast.If) and last_name(node.test) == "TYPE_CHECKING"
        waiting += getattr(node, "orelse", []) if is_for_types else ast.iter_child_nodes(node)


def new_search_paths(node: ast.AST) -> list[ast.expr]:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        is_addition = last_name(node.func.value) == "path" and node.func.attr in ("insert", "append", "extend")
        return node.args[-1:] if is_addition or node.func.attr == "addsitedir" else []
    if isinstance(node, ast.AugAssign):
        return [node.value] if ast.unparse(node.target) == "sys.path" else []
    if isinstance(node, ast.Assign):
        return [node.value] if ast.unparse(node.targets[0]).startswith("sys.path") else []
    return []


def added_folders(code: list[ast.stmt], path: Path) -> list[Path]:
    """Evaluates what the code adds to `sys.path`, with only `os`, `pathlib` and the assignments that it needs."""
    nodes = sorted(walk(code), key=lambda node: getattr(node, "lineno", 0))
    additions = [value for node in nodes for value in new_search_paths(node)]
    if not additions:
        return []

    needed = names_in(additions)
    setup: list[ast.stmt] = []
    for node in reversed(nodes):
        if isinstance(node, ast.Assign) and all(isinstance(one, ast.Name) and one.id in needed for one in node.targets):
            setup.insert(0, node)
            needed |= names_in([node.value])
    for node in nodes:
        if isinstance(node, ast.Import):
            setup[:0] = [ast.Import([alias]) for alias in node.names if alias.name in PATH_MODULES]
        elif isinstance(node, ast.ImportFrom) and node.module in PATH_MODULES:
            setup.insert(0, node)

    names: dict[str, Any] = {"__file__": str(path)}
    for statement in setup:
        with contextlib.suppress(Exception):
            exec(ast.unparse(statement), names)  # noqa: S102
    folders = []
    for addition in additions:
        with contextlib.suppress(Exception):
            value = eval(ast.unparse(addition), names)
            folders += [Path(one).resolve() for one in (value if isinstance(value, (list, tuple)) else [value])]
    return folders


def writers(code: list[ast.stmt]) -> list[ast.AST]:
    return [node for node in walk(code) if isinstance(node, FUNCTIONS) and names_in([node]) & WRITES]


def written_files(code: list[ast.stmt]) -> set[str]:
    """A reward may write each completion to a Python file, and import that."""
    return {Path(text).name for text in strings_in(code) if text.endswith(".py")} if writers(code) else set()


def file_of(base: Path) -> list[Path]:
    """Returns the file of the package or module whose path without an extension is `base`."""
    return [path for path in (base / "__init__.py", Path(f"{base}.py")) if os.path.isfile(path)][:1]


def files_along(base: Path, parts: list[str]) -> list[Path]:
    """Importing a module also runs the packages above it."""
    return [path for depth in range(len(parts) + 1) for path in file_of(base.joinpath(*parts[:depth]))]


def modules_in(folder: Path) -> list[Path]:
    return sorted([*folder.glob("*.py"), *folder.glob("*/__init__.py")])


class Search:
    def __init__(self, settings: list[str]) -> None:
        self.settings = settings
        self.folders: list[Path] = []
        self.found: dict[Path, None] = {}
        self.add_folders(Path(folder).resolve() for folder in sys.path)

    def add_folders(self, folders: Iterable[Path]) -> None:
        self.folders += [folder for folder in folders if folder not in self.folders and not is_installed(folder / "_")]

    def bases(self, top: str) -> list[Path]:
        """Returns the places of a top-level name, including that of a package that is installed as editable."""
        bases = [folder / top for folder in self.folders]
        with contextlib.suppress(Exception):
            spec = importlib.util.find_spec(top)
            if spec is not None and spec.has_location:
                origin = Path(str(spec.origin))
                bases.append(origin.parent if origin.stem == "__init__" else origin.with_suffix(""))
        return bases

    def module_files(self, name: str, importer: Path) -> list[Path]:
        level = len(name) - len(name.lstrip("."))
        parts = [part for part in name.split(".") if part]
        if len(name) > 200 or not all(part.replace("-", "_").isidentifier() for part in parts):
            return []
        if level > 0:
            return files_along(importer.parents[min(level, len(importer.parents)) - 1], parts)
        return [path for base in self.bases(parts[0]) for path in files_along(base, parts[1:])] if parts else []

    def imported_by_name(self, code: list[ast.stmt], path: Path) -> Iterator[Path]:
        """A computed name may be any module of the package that it starts with, or else any neighbour."""
        for call in calls_of(IMPORTS_BY_NAME, code):
            texts = strings_in(call.args[:1])
            packages = [text.rpartition(".")[0] for text in texts if text.rpartition(".")[0]]
            if call.args and isinstance(call.args[0], ast.Constant):
                names = texts + [package + text for package in strings_in(call.args[1:]) for text in texts]
            else:
                names = packages or strings_in(code) + self.settings
                for package in packages:
                    top, *parts = package.split(".")
                    for base in self.bases(top) if top else [path.parent]:
                        yield from modules_in(base.joinpath(*parts))
                if not packages and not written_files(code):
                    yield from modules_in(path.parent)
            for name in names:
                yield from self.module_files(name, path)

    def imports(self, code: list[ast.stmt], path: Path) -> Iterator[Path]:
        for node in runnable(code):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    yield from self.module_files(alias.name, path)
            elif isinstance(node, ast.ImportFrom):
                package = "." * node.level + (f"{node.module}." if node.module else "")
                for alias in node.names:
                    yield from self.module_files(package + alias.name.strip("*"), path)
        yield from self.imported_by_name(code, path)

    def visit(self, code: list[ast.stmt], path: Path) -> list[Path]:
        """Returns the files that are new."""
        self.add_folders(added_folders(code, path))
        outputs = written_files(code)
        candidates = [file for file in self.imports(code, path) if file.name not in outputs]
        candidates += self.imports([one for one in code if isinstance(one, (ast.Import, ast.ImportFrom))], path)
        if calls_of(IMPORTS_BY_PATH, code) and not names_in(writers(code)) & IMPORTS_BY_PATH:
            given = [text for text in strings_in(code) + self.settings if text.endswith(".py")]
            candidates += [folder / text for text in given for folder in (path.parent, Path.cwd())]

        files = dict.fromkeys(file.resolve() for file in candidates if os.path.isfile(file))
        new = [file for file in files if file not in self.found and not is_installed(file)]
        self.found.update(dict.fromkeys(new))
        return new

    def follow(self, waiting: list[tuple[Path, list[ast.stmt]]]) -> None:
        """Adds the modules to `waiting`. A folder that one adds to `sys.path` may have another that an earlier one imports."""
        folder_count = -1
        while folder_count != len(self.folders):
            folder_count = len(self.folders)
            # The list grows during the loop.
            for path, code in waiting:
                for file in self.visit(code, path):
                    with contextlib.suppress(SyntaxError, ValueError, OSError, RecursionError):
                        waiting.append((file, ast.parse(file.read_bytes()).body))

    def name_of(self, path: Path) -> str:
        """The name doesn't depend on where the project is."""
        for depth, folder in enumerate(path.parents):
            if folder in self.folders and not (folder / "__init__.py").exists():
                return "/".join(path.parts[-depth - 1 :])
        return "/".join(path.parts[-2:])


def describe(program: dict[str, Any]) -> dict[str, Any]:
    settings = {name: value for name, value in program["kwargs"].items() if isinstance(value, str)}
    search = Search(list(settings.values()))
    result: dict[str, Any] = {}
    if program["module"]:
        path, code = Path.cwd() / "_", ast.parse(f"import {program['module']}.__main__").body
    else:
        path = Path(program["path"]).resolve()
        source = path.read_bytes()
        tree = ast.parse(source)
        code = used_statements(tree, program["function"]) if program["function"] else tree.body
        result = {"file_digest": hashlib.sha256(source).hexdigest(), "used_digest": text_digest(source, code)}
        package_root = next(folder for folder in path.parents if not (folder / "__init__.py").exists())
        search.add_folders([path.parent, package_root])

    modules = [(path, code)]
    search.follow(modules)
    result["data"] = DataFiles(modules, settings).describe()
    return {**result, "modules": [{"name": search.name_of(file), "path": str(file)} for file in search.found]}


def main() -> None:
    results: list[dict[str, Any] | None] = []
    for program in json.loads(sys.argv[1]):
        try:
            results.append(describe(program))
        except (SyntaxError, ValueError, OSError, RecursionError):
            results.append(None)
    print("\n" + json.dumps(results))
