"""The stages that run Tina's own tests on the real driver. tests/README.md describes their switch."""

import re

from builds import BUILD_TESTS, find_tests
from experiments import ROOT
from stages import Stage, StageError
from tables import Cell, Table, count

SUMMARY = re.compile(r"test result: \w+\. (\d+) passed; (\d+) failed")


def run_binary(stage: Stage, name: str) -> list[int]:
    """Returns the numbers of tests that passed and failed."""
    binary = find_tests(stage.setup.tests, name)
    if not binary:
        raise StageError(f"{stage.setup.tests} lacks the test binary {name}; build it with `{BUILD_TESTS}`")

    # Some tests compare the GPU's free memory, and those in real_model download a model.
    options = ["any_gpu", "--test-threads=1", "--skip", "real_model::"]
    if not stage.setup.is_tiny:
        options.append("--include-ignored")
    variables = {"TINA_TEST_GPU": "real", "TINA": str(stage.setup.binaries / "tina"), "TINA_TEST_CHECKOUT": str(ROOT)}

    numbers = []
    try:
        for line in stage.lines(stage.start([binary, *options], variables)):
            # A failed test may show the summary of its own child process, so only the last one counts.
            if found := SUMMARY.match(line):
                numbers = [int(number) for number in found.groups()]
    except StageError:
        if not numbers or not numbers[1]:
            raise
    if not any(numbers):
        raise StageError(f"{name} ran no test")
    return numbers


def run_tests(stage: Stage, names: list[str]) -> None:
    rows: list[list[Cell]] = []
    failures = 0
    for name in names:
        passed, failed = run_binary(stage, name)
        rows.append([f"`{name}`", count(passed), count(failed)])
        stage.save(Table(["Test binary", "Passed", "Failed"], rows))
        failures += failed
    if failures:
        raise StageError(f"{failures} tests failed")
