"""Runs examples/gsm8k/make_data.py on small checkouts with the layout of GSM8K's repository."""

import json
import random
import subprocess
import sys
from fractions import Fraction

from experiments import EXAMPLES

VALIDATION = [{"question": f"Validation {number}?", "answer": "<<1+1=2>>2\n#### 2"} for number in range(500)]


def run(checkout):
    command = [sys.executable, EXAMPLES / "gsm8k/make_data.py", checkout, "--out", checkout / "out"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def make_data(checkout, examples):
    """Returns the rows of each split. `examples` are pairs of a problem and its worked solution."""
    train = [{"question": problem, "answer": solution} for problem, solution in examples]
    test = [{"question": "Test?", "answer": "It is 2 * 600 = 1200.\n#### 1,200"}]
    folder = checkout / "grade_school_math/data"
    folder.mkdir(parents=True)
    for name, rows in (("train", train + VALIDATION), ("test", test)):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    done = run(checkout)
    assert done.returncode == 0, done.stderr
    paths = (checkout / "out").iterdir()
    return {path.stem: [json.loads(line) for line in path.read_text().splitlines()] for path in paths}


def test_validation_and_test_problems_are_not_trained_on_and_have_no_solutions(tmp_path):
    splits = make_data(tmp_path, [("3 and 4?", "<<3+4=7>>7\n#### 7")])
    assert splits["train"] == [{"problem": "3 and 4?", "answer": "7", "solution": "3+4=7", "equations": 1}]
    assert splits["validation"] == [{"problem": row["question"], "answer": "2"} for row in VALIDATION]
    assert splits["test"] == [{"problem": "Test?", "answer": "1200"}]


def test_sft_and_rl_get_separate_parts_of_the_training_set(tmp_path):
    splits = make_data(tmp_path, [(f"{n} and 1?", f"<<{n}+1={n + 1}>>{n + 1}\n#### {n + 1}") for n in range(2, 702)])
    assert (len(splits["train_sft"]), len(splits["train_rl"])) == (640, 60)
    assert splits["train_sft"] + splits["train_rl"] == splits["train"]


def test_equations_of_any_style_get_one_form(tmp_path):
    cases = [
        ("5, 10 and 14", "They have <<14+5+10=29>>29.\n#### 29", "5+14=19\n19+10=29"),
        ("$12.50 for 4", "It costs $<<4*12.50=50.00>>50.00\n#### 50", "12.5*4=50"),
        ("2/3 of 9", "That is <<2/3*9=6>>6\n#### 6", "9*2/3=6"),
        ("20% of 1,500", "In 2 days she pays 20% x $1,500 = $300 in all.\n#### 300", "1500*0.2=300"),
        ("36 less 8", "So 36 slices - 8 slices = <<28=28>>28\nIt is <<28=28>>28.\n#### 28", "36-8=28"),
        ("a third of 3 times 20", "Ducks:20(3)=60\nThey are many.\n<<60/3=20>>20\n#### 20", "3*20=60\n60/3=20"),
    ]
    rows = make_data(tmp_path, [(problem, solution) for problem, solution, _ in cases])["train"]
    assert [row["solution"] for row in rows] == [expected for _, _, expected in cases]


def test_solutions_that_equations_would_misrepresent_are_left_out(tmp_path):
    solutions = [
        "x + 7 = 15\nSo x is <<15-7=8>>8\n#### 8",
        "That is <<7/2=3.5>>3.5, so she needs 4.\n#### 4",
        "That is <<7*2=15>>15\n#### 15",
        "That is <<7/0=1>>1\n#### 1",
        "That is <<1+1+1+1+1+1+1+1=8>>8\n#### 8",
        "It is 4.\n#### 4",
    ]
    assert make_data(tmp_path, [("How many?", solution) for solution in solutions])["train"] == []


def random_expression(generator, depth):
    if depth == 0:
        return str(generator.randint(1, 30))
    left, right = (random_expression(generator, generator.randrange(depth)) for _ in range(2))
    return f"({left}{generator.choice('+-*/')}{right})"


def exact_value(expression):
    spaced = "".join(f" {character} " if character in "+-*/()" else character for character in expression)
    return eval(" ".join(f"Fraction('{word}')" if word[0].isdigit() else word for word in spaced.split()))


def test_each_written_equation_is_correct_and_the_last_gives_the_answer(tmp_path):
    generator = random.Random(1)
    examples = []
    while len(examples) < 300:
        expression = random_expression(generator, 3)
        try:
            value = exact_value(expression)
        except ZeroDivisionError:
            continue
        if value.denominator == 1:
            examples.append((expression, f"<<{expression}={value}>>{value}\n#### {value}"))

    rows = make_data(tmp_path, examples)["train"]
    assert len(rows) > 250
    for row in rows:
        sides = [line.split("=") for line in row["solution"].splitlines()]
        assert all(exact_value(left) == Fraction(right) for left, right in sides), row
        assert sides[-1][1] == row["answer"]


def test_a_folder_that_is_not_the_checkout_is_named(tmp_path):
    done = run(tmp_path)
    assert done.returncode == 2
    assert "grade_school_math/data/train.jsonl is missing" in done.stderr
