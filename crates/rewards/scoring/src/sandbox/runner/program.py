"""Assembles the solution from the code blocks of a completion."""

from __future__ import annotations
import __future__

import ast
import builtins
import itertools
from collections.abc import Iterable
from typing import Any

from .syntax import (
    DEFINITIONS,
    IMPORTS,
    defined_names,
    dotted_name,
    global_names,
    is_main_block,
    names_in,
    statements_of,
    walk,
)

SOLUTION_FILE = "solution.py"
READERS = {"input", "sys.stdin", "stdin", "open", "os.read", "fileinput.input"}
WRITERS = {"print", "sys.stdout", "stdout"}
# The most places at which a text is cut in search of a part that is valid Python.
MAX_CUTS = 50


def parse(text: str) -> list[ast.stmt]:
    """Parses the longest valid start of a text, which leaves out prose or a truncated example after the code."""
    try:
        return statements_of(text)
    except SyntaxError as error:
        lines = [line + "\n" for line in text.split("\n")[: error.lineno or 0]]
        starts = itertools.accumulate(map(len, lines), initial=0)
        before_error = [start for start, line in zip(starts, lines, strict=False) if not line[0].isspace()]
        for end in before_error[::-1][:MAX_CUTS]:
            try:
                if statements := statements_of(text[:end]):
                    return statements
            except SyntaxError:
                continue
        raise


def parse_blocks(blocks: list[str]) -> tuple[list[list[ast.stmt]], SyntaxError | None]:
    parsed, last_error = [], None
    for block in blocks:
        try:
            parsed.append(parse(block))
        except SyntaxError as error:
            last_error = error
    return parsed, last_error


def joined(blocks: list[list[ast.stmt]]) -> list[ast.stmt]:
    return [statement for block in blocks for statement in block]


def dotted_names(roots: Iterable[ast.AST]) -> set[str]:
    return {dotted_name(node) for root in roots for node in walk(root)}


def is_reusable(statement: ast.stmt, block: list[ast.stmt]) -> bool:
    """Whether a statement of a helper's block is more than an example of its use."""
    if isinstance(statement, (*DEFINITIONS, *IMPORTS)):
        return True
    if isinstance(statement, ast.Assert) or is_main_block(statement):
        return False
    if not isinstance(statement, ast.Assign) and names_in([statement]) & using_streams(block):
        return False
    # An assignment such as `input = sys.stdin.readline` reads nothing yet.
    calls = [node.func for node in walk(statement) if isinstance(node, ast.Call)]
    return not dotted_names(calls) & (READERS | WRITERS)


def using_streams(block: list[ast.stmt]) -> set[str]:
    """Returns the functions of a block that read input or print."""
    definitions = [statement for statement in block if isinstance(statement, DEFINITIONS)]
    return {one.name for one in definitions if dotted_names([one]) & (READERS | WRITERS)}


def definitions_in(block: list[ast.stmt]) -> set[str]:
    return {statement.name for statement in block if isinstance(statement, DEFINITIONS)}


def blocks_defining(names: set[str], parsed: list[list[ast.stmt]]) -> set[int]:
    """Returns the last block that defines each name. An example's variable doesn't replace a function or a class."""
    last = {}
    for find_names in (defined_names, definitions_in):
        for place, block in enumerate(parsed):
            last.update(dict.fromkeys(find_names(block) & names, place))
    return set(last.values())


def helper_blocks(parsed: list[list[ast.stmt]], main: set[int]) -> set[int]:
    """Returns the blocks that define what the main blocks use without defining it, directly or through helpers."""
    chosen = set(main)
    while len(chosen) < len(parsed):
        statements = joined([parsed[place] for place in chosen])
        read, bound = global_names(ast.unparse(ast.Module(statements, [])))
        found = blocks_defining(read - bound, parsed) - chosen
        if not found:
            break
        chosen |= found
    return chosen - main


def preamble(parsed: list[list[ast.stmt]], main: set[int]) -> list[ast.stmt]:
    """Returns the imports of all other blocks, and the helpers that the main blocks need."""
    helpers = helper_blocks(parsed, main)
    added: list[ast.stmt] = []
    for place, block in enumerate(parsed):
        if place in helpers:
            added += [statement for statement in block if is_reusable(statement, block)]
        elif place not in main:
            added += [statement for statement in block if isinstance(statement, IMPORTS)]
    return [ignoring_errors(statement) for statement in added]


def ignoring_examples(block: list[ast.stmt], names: set[str]) -> list[ast.stmt]:
    """Ignores errors after the last definition of one of the names."""
    count = 1 + max(place for place, statement in enumerate(block) if defined_names([statement]) & names)
    return block[:count] + [ignoring_errors(statement) for statement in block[count:]]


def ignoring_errors(statement: ast.stmt) -> ast.stmt:
    if isinstance(statement, ast.ImportFrom) and statement.module == "__future__":
        return statement
    [guarded] = statements_of("try: pass\nexcept: pass")
    vars(guarded)["body"] = [statement]
    return guarded


def module_defining(names: set[str], blocks: list[str], prompt: str) -> list[ast.stmt]:
    """Returns the blocks that define the names, in their order and after what they need."""
    parsed, error = parse_blocks(blocks)
    start = parse_blocks([prompt])[0]
    if main := blocks_defining(names, parsed):
        statements = joined([ignoring_examples(parsed[place], names) for place in sorted(main)])
        return joined(start) + preamble(parsed, main) + statements

    if start and start[0]:
        # The prompt begins the function, and the completion is its body.
        body = blocks[0] if blocks else ""
        is_indented = body.lstrip("\n").startswith((" ", "\t"))
        return parse(prompt + "\n" + (body if is_indented else "    " + body.replace("\n", "\n    ")))
    if error:
        raise error
    return joined(parsed)


def script(blocks: list[str]) -> list[ast.stmt]:
    """Returns the last block that reads standard input, or else the last one that prints."""
    parsed, error = parse_blocks(blocks)
    calls = [dotted_names(block) for block in parsed]
    for names in (READERS, WRITERS):
        matching = [place for place, used in enumerate(calls) if used & names]
        if matching:
            return preamble(parsed, {matching[-1]}) + parsed[matching[-1]]
    if error:
        raise error
    return joined(parsed)


def can_evaluate_annotations(statements: list[ast.stmt]) -> bool:
    """The starter code of problems has annotations such as `List[int]` without their import."""
    imports = [one for one in statements if isinstance(one, IMPORTS)]
    if any(isinstance(one, ast.ImportFrom) and one.module == "__future__" for one in imports):
        return False
    nodes = [node for statement in statements for node in walk(statement)]
    annotations = [vars(node).get("annotation") or vars(node).get("returns") for node in nodes]
    imported = {alias.asname or alias.name for one in imports for alias in one.names}
    return names_in(filter(None, annotations)) <= imported | vars(builtins).keys()


def execute(statements: list[ast.stmt], namespace: dict[str, Any], file: str = SOLUTION_FILE) -> None:
    body = [one for one in statements if not (isinstance(one, ast.ImportFrom) and one.module == "__future__")]
    is_evaluated = file == SOLUTION_FILE and can_evaluate_annotations(statements)
    flags = 0 if is_evaluated else __future__.annotations.compiler_flag
    exec(compile(ast.Module(body, []), file, "exec", flags=flags, dont_inherit=True), namespace)  # noqa: S102
