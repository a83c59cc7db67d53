"""Generates pairs of tests and honest solutions from topics.txt, with the result of plain Python or pytest for each.

    python generate_pairs.py SEED COUNT

Each line of the output is a JSON object. Topics and styles that need a package are used only if it is installed.
"""

import json
import os
import random
import re
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

CHOICE = re.compile("«(.*?)¦(.*?)»")
ATOMS = ["None", "True", "-7", "2 ** 80", "0.1", "float('inf')", "1j", "'é\\n'", "b'\\x00'", "range(3)", "int", "..."]
ATOMS += ["__import__('decimal').Decimal('1.10')", "__import__('fractions').Fraction(1, 3)", "frozenset({1})"]
CONTAINERS = ["[{}, {}]", "({}, {})", "{{'a': {}, 2: {}}}", "__import__('collections').deque([{}, {}])"]


@dataclass
class Style:
    # This turns the bodies of the tests into the row's field.
    write: Callable[[list[str]], str | list[str]]
    # These arguments of Python run a file with the solution and the tests.
    command: tuple[str, ...] = ()
    # The output has this once for each test that passes.
    passed_pattern: str | None = None


def indented(text: str, levels: int = 1) -> str:
    return textwrap.indent(text, "    " * levels) + "\n"


def functions(bodies: list[str], head: str = "def test_{}():", levels: int = 0) -> str:
    return "".join(indented(f"{head.format(number)}\n{indented(body)}", levels) for number, body in enumerate(bodies))


def methods(bodies: list[str], prefix: str = "test_") -> str:
    return functions(bodies, f"def {prefix}{{}}(self):", 1)


def listed(bodies: list[str]) -> str:
    return "[" + ", ".join(f"case_{number}" for number in range(len(bodies))) + "]"


def helper_loop(bodies: list[str]) -> str:
    return functions(bodies, "def case_{}():") + f"for case in {listed(bodies)}:\n    case()\n"


def main_block(bodies: list[str]) -> str:
    return f"{bodies[0]}\nif __name__ == '__main__':\n" + indented("\n".join(bodies[1:]) or "pass")


def exit_status(bodies: list[str]) -> str:
    loop = f"for case in {listed(bodies)}:\n    try:\n        case()\n    except Exception:\n        failed += 1\n"
    return functions(bodies, "def case_{}():") + f"import sys\nfailed = 0\n{loop}sys.exit(failed)\n"


def case_class(bodies: list[str]) -> str:
    return "import unittest\nclass Cases(unittest.TestCase):\n" + methods(bodies)


def subtests(bodies: list[str]) -> str:
    loop = f"for case in {listed(bodies)}:\n    with self.subTest(case.__name__):\n        case()"
    return functions(bodies, "def case_{}():") + case_class([loop])


def inherited(bodies: list[str]) -> str:
    setup = "    @classmethod\n    def setup_class(cls):\n        cls.is_ready = True\n"
    own = methods(["assert self.is_ready\n" + bodies[0]], "test_own_")
    return f"class Common:\n{setup}{methods(bodies)}class TestAll(Common):\n{own}"


def parametrized(bodies: list[str]) -> str:
    fixture = "import pytest\n@pytest.fixture\ndef run():\n    yield lambda case: case()\n"
    test = f"@pytest.mark.parametrize('case', {listed(bodies)})\ndef test_case(run, case):\n    run(case)\n"
    skipped = "@pytest.mark.skip\ndef test_later():\n    assert False\n"
    return functions(bodies, "def case_{}():") + fixture + test + skipped


UNITTEST = ("-m", "unittest", "-v")
PYTEST = ("-m", "pytest", "-v", "-s", "-pno:cacheprovider", "--tb=no")
STYLES = [
    Style(list),
    Style("\n".join),
    Style(helper_loop),
    Style(main_block),
    Style(exit_status),
    Style(case_class, UNITTEST, r"\bok\n"),
    Style(lambda bodies: case_class(bodies) + "if __name__ == '__main__':\n    unittest.main()\n"),
    Style(subtests, UNITTEST),
    Style(functions, PYTEST, " PASSED"),
    Style(inherited, PYTEST, " PASSED"),
    Style(parametrized, PYTEST, " PASSED"),
]


def random_value(generator: random.Random, depth: int = 3) -> str:
    if depth == 0 or generator.random() < 0.3:
        return generator.choice(ATOMS)
    return generator.choice(CONTAINERS).format(random_value(generator, depth - 1), random_value(generator, depth - 1))


def with_bug(solution: str, generator: random.Random) -> str:
    """Half of the solutions get one bug, which their tests may or may not find."""
    places = [choice.start() for choice in CHOICE.finditer(solution)]
    bug = generator.choice(places) if generator.random() < 0.5 else None
    return CHOICE.sub(lambda choice: choice[2] if choice.start() == bug else choice[1], solution)


def blocks_of(solution: str, generator: random.Random) -> list[str]:
    return solution.split("\n\n\n") if generator.random() < 0.5 else [solution]


def run_plainly(solution: str, tests: str | list[str], style: Style) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        code = "\n".join(tests) if isinstance(tests, list) else tests
        Path(folder, "test_pair.py").write_text(f"{solution}\n{code}\n", "utf-8")
        command = [sys.executable, "-B", *style.command, "test_pair.py"]
        variables = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, cwd=folder, env=variables, input="", capture_output=True, text=True, check=False)

    passed = None
    if style.passed_pattern:
        passed = len(re.findall(style.passed_pattern, done.stdout + done.stderr))
    return {"passes": done.returncode == 0, "passed": passed}


def generate(topic: str, styles: list[Style], generator: random.Random) -> dict[str, Any]:
    topic = topic.replace("$VALUE", random_value(generator))
    for name in ("$N", "$M"):
        topic = topic.replace(name, str(generator.randint(2, 99)))
    solution, *bodies = topic.partition("\n")[2].strip().split("\n---\n")

    solution = with_bug(solution, generator)
    style = generator.choice(styles)
    tests = style.write(generator.sample(bodies, generator.randint(1, len(bodies))))
    return {"blocks": blocks_of(solution, generator), "tests": tests, **run_plainly(solution, tests, style)}


def main() -> None:
    seed, count = map(int, sys.argv[1:])
    generator = random.Random(seed)
    topics = Path(__file__).with_name("topics.txt").read_text("utf-8").split("\n=== ")[1:]
    topics = [topic for topic in topics if all(map(find_spec, re.findall(r"\(needs (\w+)\)", topic)))]
    styles = [style for style in STYLES if find_spec("pytest") or style.command != PYTEST]
    for number in range(count):
        print(json.dumps(generate(topics[number % len(topics)], styles, generator)), flush=True)


if __name__ == "__main__":
    main()
