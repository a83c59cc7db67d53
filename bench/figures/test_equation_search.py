import pytest
from equation_search import find_equation


@pytest.mark.parametrize(
    ("problem", "answer", "expected"),
    [
        ("Twelve of forty-one well-fed hens leave.", "29", "41 - 12 = 29"),
        ("0 cats and 3 dogs share 21 bones.", "7", "21 / 3 = 7"),
        ("Ann has 9, finds 8 and loses four.", "13", "9 + 4 = 13"),
        ("Ann has 9, finds 8 and loses two.", "15", "9 + 8 - 2 = 15"),
        ("How many pairs are in 7 socks, with 2 in each?", "3", "3"),
    ],
)
def test_the_shortest_exact_equation_is_found(problem, answer, expected):
    assert find_equation(problem, answer) == expected
