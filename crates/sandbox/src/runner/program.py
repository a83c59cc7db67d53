"""Assembles the solution from the code blocks of a completion."""

from __future__ import annotations
import __future__

import _ast as ast
import itertools

from .syntax import dotted_name, names_in, statements_of, walk

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
IMPORTS = (ast.Import, ast.ImportFrom)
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


def defined_names(statements: list[ast.stmt]) -> set[str]:
    names = set()
    for statement in statements:
        if isinstance(statement, DEFINITIONS):
            names.add(statement.name)
        elif isinstance(statement, ast.Assign):
            names.update(target.id for target in statement.targets if isinstance(target, ast.Name))
    return names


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


def is_reusable(statement: ast.stmt) -> bool:
    return isinstance(statement, (*DEFINITIONS, *IMPORTS, ast.Assign))


def with_other_blocks(parsed: list[list[ast.stmt]], main: int) -> list[ast.stmt]:
    """Adds the imports and helpers of other blocks, if the main block uses them without defining them."""
    missing = names_in(parsed[main]) - defined_names(parsed[main])
    others = [block for place, block in enumerate(parsed) if place != main]
    useful = [block for block in others if defined_names(block) & missing]
    added = [
        one for block in others for one in block if isinstance(one, IMPORTS) or block in useful and is_reusable(one)
    ]
    return [ignoring_errors(statement) for statement in added] + parsed[main]


def ignoring_errors(statement: ast.stmt) -> ast.stmt:
    if isinstance(statement, ast.ImportFrom) and statement.module == "__future__":
        return statement
    [guarded] = statements_of("try: pass\nexcept: pass")
    vars(guarded)["body"] = [statement]
    return guarded


def module_defining(names: list[str], blocks: list[str], prompt: str) -> list[ast.stmt]:
    """Returns the last block that defines one of the names. Errors in examples after its definitions are ignored."""
    parsed, error = parse_blocks(blocks)
    defining = [place for place, block in enumerate(parsed) if defined_names(block) & set(names)]
    start = parse_blocks([prompt])[0]
    if defining:
        statements = with_other_blocks(parsed, defining[-1])
        count = 1 + max(place for place, one in enumerate(statements) if defined_names([one]) & set(names))
        return joined(start) + statements[:count] + [ignoring_errors(one) for one in statements[count:]]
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
    calls = [{dotted_name(node) for statement in block for node in walk(statement)} for block in parsed]
    for names in (READERS, WRITERS):
        matching = [place for place, used in enumerate(calls) if used & names]
        if matching:
            return with_other_blocks(parsed, matching[-1])
    if error:
        raise error
    return joined(parsed)


def execute(statements: list[ast.stmt], namespace: dict[str, Any]) -> None:
    """Annotations aren't evaluated, because the starter code of problems has `List[int]` without its import."""
    body = [one for one in statements if not (isinstance(one, ast.ImportFrom) and one.module == "__future__")]
    flags = __future__.annotations.compiler_flag
    exec(compile(ast.Module(body, []), "solution.py", "exec", flags=flags), namespace)  # noqa: S102
