"""Finds SFT targets for word problems whose dataset has only the final answers."""

import re
from itertools import permutations

BELOW_TWENTY = (
    "zero one two three four five six seven eight nine ten "
    "eleven twelve thirteen fourteen fifteen sixteen seventeen eighteen nineteen"
)
TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
NUMBER_WORDS = {word: value for value, word in enumerate(BELOW_TWENTY.split())}
NUMBER_WORDS |= {word: 10 * tens for tens, word in enumerate(TENS.split(), start=2)}


def numbers_in(problem: str) -> list[int]:
    """Reads numbers in digits, and words up to ninety-nine."""
    numbers = []
    for word in re.findall(r"\d+|[a-z-]+", problem.lower()):
        parts = word.split("-")
        if word.isdigit():
            numbers.append(int(word))
        elif all(part in NUMBER_WORDS for part in parts):
            numbers.append(sum(NUMBER_WORDS[part] for part in parts))
    return numbers


def find_equation(problem: str, answer: str) -> str:
    """Returns an equation of two or three of the problem's numbers, or the bare answer if none fits."""
    numbers = numbers_in(problem)
    values: dict[str, int] = {}
    for a, b in permutations(numbers, 2):
        values |= {f"{a} + {b}": a + b, f"{a} - {b}": a - b, f"{a} * {b}": a * b}
        if b and a % b == 0:
            values[f"{a} / {b}"] = a // b
    for a, b, c in permutations(numbers, 3):
        values |= {f"{a} + {b} + {c}": a + b + c, f"{a} + {b} - {c}": a + b - c, f"{a} - {b} - {c}": a - b - c}

    for expression, value in values.items():
        if str(value) == answer:
            return f"{expression} = {answer}"
    return answer
