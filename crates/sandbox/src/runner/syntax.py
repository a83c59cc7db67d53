"""The few functions of the `ast` module that the runner needs. Importing that module would be a fifth of each start."""

from __future__ import annotations

import _ast as ast


def statements_of(text: str) -> list[ast.stmt]:
    module = compile(text, "<unknown>", "exec", ast.PyCF_ONLY_AST)
    assert isinstance(module, ast.Module)
    return module.body


def walk(root: ast.AST) -> list[ast.AST]:
    nodes = [root]
    for node in nodes:
        for value in vars(node).values():
            nodes += [child for child in (value if isinstance(value, list) else [value]) if isinstance(child, ast.AST)]
    return nodes


def dotted_name(node: ast.AST) -> str:
    """Returns a name such as `unittest.main`. Parts that are no names are left empty."""
    if isinstance(node, ast.Attribute):
        return f"{dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def names_in(statements: list[ast.stmt]) -> set[str]:
    nodes = [node for statement in statements for node in walk(statement)]
    return {node.id for node in nodes if isinstance(node, ast.Name)}


def source_of(statement: ast.stmt, lines: list[str]) -> str:
    return " ".join(line.strip() for line in lines[statement.lineno - 1 : statement.end_lineno])
