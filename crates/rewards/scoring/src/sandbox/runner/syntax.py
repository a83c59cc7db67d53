"""Questions about syntax trees."""

from __future__ import annotations

import ast
import symtable
from collections.abc import Iterable

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
DEFINITIONS = (*FUNCTIONS, ast.ClassDef)
IMPORTS = (ast.Import, ast.ImportFrom)


def statements_of(text: str) -> list[ast.stmt]:
    return ast.parse(text).body


def walk(root: ast.AST) -> list[ast.AST]:
    """Returns the nodes of a tree except for its constants, which are most of a test with large inputs."""
    nodes = [root]
    for node in nodes:
        for value in vars(node).values():
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST) and not isinstance(child, (ast.Constant, ast.expr_context)):
                    nodes.append(child)
    return nodes


def dotted_name(node: ast.AST) -> str:
    """Returns a name such as `unittest.main`. Parts that are no names are left empty."""
    if isinstance(node, ast.Attribute):
        return f"{dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def names_in(statements: Iterable[ast.AST]) -> set[str]:
    return {node.id for statement in statements for node in walk(statement) if isinstance(node, ast.Name)}


def defined_names(statements: Iterable[ast.AST]) -> set[str]:
    """Returns the global names that the statements define or assign, not counting imports."""
    names = set()
    for statement in statements:
        if isinstance(statement, DEFINITIONS):
            names.add(statement.name)
        elif isinstance(statement, (ast.Assign, ast.AnnAssign)):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            variables = [node for target in targets for node in walk(target) if isinstance(node, ast.Name)]
            names.update(node.id for node in variables if isinstance(node.ctx, ast.Store))
        elif isinstance(statement, (ast.If, ast.Try, ast.ExceptHandler)) and not is_main_block(statement):
            names |= defined_names(ast.iter_child_nodes(statement))
    return names


def global_names(text: str) -> tuple[set[str], set[str]]:
    """Returns the global names that a text reads, and those that it binds."""
    read, bound = set(), set()
    tables = [symtable.symtable(text, "<unknown>", "exec")]
    for table in tables:
        tables += table.get_children()
        for symbol in table.get_symbols():
            if table is tables[0] or symbol.is_global():
                if symbol.is_referenced():
                    read.add(symbol.get_name())
                if symbol.is_assigned() or symbol.is_imported():
                    bound.add(symbol.get_name())
    return read, bound


def is_main_block(statement: ast.AST) -> bool:
    if not isinstance(statement, ast.If) or not isinstance(statement.test, ast.Compare):
        return False
    return ast.unparse(statement.test) in ("__name__ == '__main__'", "'__main__' == __name__")


def source_of(statement: ast.stmt, lines: list[str]) -> str:
    return " ".join(line.strip() for line in lines[statement.lineno - 1 : statement.end_lineno])
