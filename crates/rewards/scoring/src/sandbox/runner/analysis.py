"""Reads the tests' source: which statements are tests, and which names they take from the solution."""

from __future__ import annotations

import ast
import sys
from importlib.util import find_spec

from .syntax import DEFINITIONS, IMPORTS, dotted_name, global_names, is_main_block, source_of, statements_of, walk

FRAMEWORKS = ("unittest", "pytest")
EXITS = ("exit", "quit", "sys.exit", "os._exit")


def is_assertion(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        name = dotted_name(node.func)
        return "assert" in name.lower() or name.endswith((".raises", ".fail")) or name == "raises"
    return isinstance(node, ast.Assert)


def is_check(node: ast.AST) -> bool:
    """Whether a node is there to make a test fail."""
    if isinstance(node, ast.Call) and dotted_name(node.func) in EXITS:
        return any(not isinstance(code, ast.Constant) or code.value for code in node.args)
    return is_assertion(node) or isinstance(node, ast.Raise)


class Statement:
    """A statement at the top level of the tests, or in their `__main__` block."""

    def __init__(self, node: ast.stmt, file: str, lines: list[str], *, is_in_main_block: bool) -> None:
        self.node, self.file, self.lines, self.is_in_main_block = node, file, lines, is_in_main_block
        self.nodes = walk(node)
        self.names = {one.id for one in self.nodes if isinstance(one, ast.Name)}
        self.calls = {dotted_name(one.func) for one in self.nodes if isinstance(one, ast.Call)}
        # A class that raises exceptions is usually a helper, such as a fake.
        self.has_check = any(map(is_assertion if isinstance(node, ast.ClassDef) else is_check, self.nodes))
        self.defines = node.name if isinstance(node, DEFINITIONS) else None

    def source(self) -> str:
        return source_of(self.node, self.lines)

    def called_function(self) -> str | None:
        """Returns the name of the function if the statement is nothing but a call."""
        if isinstance(self.node, ast.Expr) and isinstance(self.node.value, ast.Call):
            return dotted_name(self.node.value.func)
        return None


def split(text: str, file: str) -> list[Statement]:
    lines = text.split("\n")
    statements = []
    for node in statements_of(text):
        if isinstance(node, ast.If) and is_main_block(node):
            statements += [Statement(inner, file, lines, is_in_main_block=True) for inner in node.body]
        else:
            statements.append(Statement(node, file, lines, is_in_main_block=False))
    return statements


def is_installed(module: str) -> bool:
    return module in sys.modules or module in sys.stdlib_module_names or find_spec(module) is not None


class Analysis:
    def __init__(self, setup: list[str], code: list[str], entry_point: str | None) -> None:
        self.setup = [one for place, text in enumerate(setup) for one in split(text, f"<setup {place}>")]
        self.statements = [one for place, text in enumerate(code) for one in split(text, f"<tests {place}>")]
        self.entry_names = {name for one in split(entry_point or "", "") for name in one.names}
        self.source = "\n".join(setup + code)
        self.nodes = [node for statement in self.setup + self.statements for node in statement.nodes]
        self.calls = {call for statement in self.setup + self.statements for call in statement.calls}

        self.read: set[str] = set()
        self.bound: set[str] = set()
        for read, bound in map(global_names, setup + code):
            self.read |= read
            self.bound |= bound

        self.runners = {f"{name}.main" for name in FRAMEWORKS}
        if any("main" in self.names_bound_by_importing(name) for name in FRAMEWORKS):
            self.runners.add("main")

        self.definitions: dict[str, list[Statement]] = {}
        for statement in self.setup + self.statements:
            if statement.defines:
                self.definitions.setdefault(statement.defines, []).append(statement)

    def reached_from(self, statement: Statement) -> list[Statement]:
        """Returns a statement with the functions and classes of the tests that it uses, directly or not."""
        reached = [statement]
        for one in reached:
            for name in one.names & self.definitions.keys():
                reached += [definition for definition in self.definitions[name] if definition not in reached]
        return reached

    def starts_framework(self, statement: Statement) -> bool:
        calls = {call for one in self.reached_from(statement) for call in one.calls}
        runs_suite = any(call.endswith(("TestRunner", ".wasSuccessful")) for call in calls)
        return runs_suite or not calls.isdisjoint(self.runners)

    def is_test(self, statement: Statement) -> bool:
        """Other statements only prepare tests. Their errors count as failures too, but their success doesn't count."""
        if isinstance(statement.node, (*DEFINITIONS, *IMPORTS, ast.Assign, ast.AnnAssign)):
            return False
        return any(one.has_check for one in self.reached_from(statement)) and not self.starts_framework(statement)

    def is_used(self, name: str) -> bool:
        return any(name in statement.names for statement in self.statements if statement.defines != name)

    def qualifiers(self) -> set[str]:
        """Returns the names before a dot, such as `math` in `math.pi`."""
        attributes = [node for node in self.nodes if isinstance(node, ast.Attribute)]
        return {node.value.id for node in attributes if isinstance(node.value, ast.Name)}

    def attributes_of(self, name: str) -> set[str]:
        attributes = [node for node in self.nodes if isinstance(node, ast.Attribute)]
        return {node.attr for node in attributes if dotted_name(node.value) == name}

    def called_methods(self, statement: Statement) -> set[str]:
        """Returns "Class.method" for each method that a statement may call on an instance of the tests' classes."""
        calls = {call for one in self.reached_from(statement) for call in one.calls}
        methods = {call.rpartition(".")[2] for call in calls if "." in call}
        return {f"{name}.{method}" for name in self.calls & self.definitions.keys() for method in methods}

    def names_bound_by_importing(self, module: str) -> set[str]:
        names: set[str] = set()
        for node in self.nodes:
            if isinstance(node, ast.ImportFrom) and node.module == module:
                names.update(alias.asname or alias.name for alias in node.names)
            elif isinstance(node, ast.Import):
                names.update(alias.asname or module.partition(".")[0] for alias in node.names if alias.name == module)
        return names

    def imported_modules(self) -> set[str]:
        modules: set[str] = set()
        for node in self.nodes:
            if isinstance(node, ast.Import):
                modules.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module:
                modules.add(node.module)
        return modules

    def missing_modules(self) -> set[str]:
        return {module for module in self.imported_modules() if not is_installed(module.partition(".")[0])}

    def names_from(self, module: str) -> set[str]:
        """Returns the names that the tests import from a module, or use as its attributes."""
        names: set[str] = set()
        aliases = {module}
        for node in self.nodes:
            if isinstance(node, ast.ImportFrom) and node.module == module:
                names.update(alias.name for alias in node.names)
            elif isinstance(node, ast.Import):
                aliases.update(alias.asname for alias in node.names if alias.name == module and alias.asname)
        if module in self.imported_modules() or module not in self.bound:
            names.update(attribute for alias in aliases for attribute in self.attributes_of(alias))
        return names - {"*"}

    def asserting_blocks(self) -> set[tuple[str, int]]:
        """Returns the lines of the `with` statements in which an exception would skip an assertion."""
        asserting = {name for name, found in self.definitions.items() if any(one.has_check for one in found)}
        lines: set[tuple[str, int]] = set()
        for statement in self.statements:
            for node in statement.nodes:
                if isinstance(node, (ast.With, ast.AsyncWith)) and skips_assertion(node.body, asserting):
                    lines.update((statement.file, line) for line in range(node.lineno, node.body[0].lineno + 1))
        return lines


def skips_assertion(body: list[ast.stmt], asserting_functions: set[str]) -> bool:
    """A body that raises an exception itself tests what becomes of it."""
    nodes = [node for statement in body for node in walk(statement)]
    if any(isinstance(statement, ast.Raise) for statement in body):
        return False
    calls = {dotted_name(node.func) for node in nodes if isinstance(node, ast.Call)}
    return any(map(is_assertion, nodes)) or not calls.isdisjoint(asserting_functions)
