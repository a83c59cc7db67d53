"""Answers questions about a reward file that its imported objects can't, from its syntax tree.

Comments and docstrings never count.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from pathlib import Path

from pinned_sources import read_source

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
# A string that a function searches for is little more than the marker, unlike the prompt of an LLM judge.
MAX_EXTRA_CHARACTERS = 30


def walk(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yields all nodes, except for docstrings."""
    waiting = list(nodes)
    while waiting:
        node = waiting.pop()
        if not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            yield node
            waiting += ast.iter_child_nodes(node)


def names_read(nodes: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in walk(nodes) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}


def constants(nodes: Iterable[ast.AST]) -> list[object]:
    return [node.value for node in walk(nodes) if isinstance(node, ast.Constant)]


def top_level(parent: ast.AST) -> Iterator[ast.stmt]:
    """Yields the statements of one scope, including those inside `if`, `try` and the like."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, DEFINITIONS) or (isinstance(node, ast.stmt) and not hasattr(node, "body")):
            yield node
        else:
            yield from top_level(node)


def bindings(scope: ast.AST) -> dict[str, list[ast.stmt]]:
    """Maps each name that a scope defines or assigns to the statements that do so. Imports aren't included."""
    found: dict[str, list[ast.stmt]] = {}
    for statement in top_level(scope):
        if isinstance(statement, DEFINITIONS):
            found.setdefault(statement.name, []).append(statement)
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                found.setdefault(node.id, []).append(statement)
    return found


def reads_message_content(node: ast.AST) -> bool:
    """Whether the node is like `completion[0]["content"]` or `completion[-1].get("content")`."""
    if isinstance(node, ast.Subscript):
        message, keys = node.value, constants([node.slice])
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "get":
        message, keys = node.func.value, constants(node.args[:1])
    else:
        return False
    if keys != ["content"] or not isinstance(message, ast.Subscript):
        return False
    # Other indices, as in `row["messages"][1]["content"]`, read a dataset's conversation.
    index = next((node for node in ast.walk(message.slice) if isinstance(node, ast.expr)), None)
    if isinstance(index, ast.UnaryOp) and isinstance(index.op, ast.USub):
        return isinstance(index.operand, ast.Constant) and index.operand.value == 1
    return isinstance(index, ast.Constant) and index.value == 0


class Source:
    def __init__(self, path: Path) -> None:
        self.tree = ast.parse(read_source(path), str(path))
        self.bindings = bindings(self.tree)

    def uses(self, name: str) -> set[str]:
        """Returns the names that `name` depends on, directly or through the file's other names."""
        found, waiting = {name}, [name]
        while waiting:
            new = names_read(self.bindings.get(waiting.pop(), [])) - found
            found |= new
            waiting += new
        return found - {name}

    def made_from(self, name: str) -> set[str]:
        """Returns the names on the right of `name = ...`, such as a factory or the function of a partial."""
        assignments = [statement for statement in self.bindings.get(name, []) if not isinstance(statement, DEFINITIONS)]
        return names_read(assignments) - {name}

    def code_of(self, name: str) -> list[ast.stmt]:
        return [statement for used in self.uses(name) | {name} for statement in self.bindings.get(used, [])]

    def words(self, name: str) -> set[str]:
        """Returns the parameters and strings in the code that `name` runs."""
        code = self.code_of(name)
        parameters = {node.arg for node in walk(code) if isinstance(node, ast.arg)}
        return parameters | {value for value in constants(code) if isinstance(value, str)}

    def searches_for(self, name: str, markers: list[str]) -> bool:
        """Whether the code that `name` runs has one of the markers as a string, or as a regular expression."""
        code = self.code_of(name)
        formatted = constants(node for node in walk(code) if isinstance(node, ast.JoinedStr))
        texts = [value.replace("\\", "") for value in constants(code) if isinstance(value, str) and value not in formatted]
        return any(marker in text and len(text) <= len(marker) + MAX_EXTRA_CHARACTERS for text in texts for marker in markers)

    def reads_messages(self) -> bool:
        return any(map(reads_message_content, ast.walk(self.tree)))

    def function_reads_messages(self, name: str) -> bool:
        return any(map(reads_message_content, walk(self.code_of(name))))
