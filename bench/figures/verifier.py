"""Tests the answer verifier on the reference answers of public math datasets."""

import re
from collections import defaultdict

from experiments import Experiment, output_of_check
from tables import Cell, Table, count, figure

FOLDER = "math"
# The test's name for each way of writing an answer, and the name in the docs.
VARIANTS = {"repeated": "repeated", "otherwise": "rewritten", "changed": "changed"}


def measure(experiment: Experiment) -> Table:
    command = ["cargo", "test", "--workspace", "--test", "main", "references::", "--", "--ignored", "--nocapture"]
    output = output_of_check(command, {"TINA_DATA": str(experiment.data / FOLDER), "TINA_SHOWN": "0"})
    files: dict[str, list[tuple[float, int]]] = defaultdict(list)
    for variant, accuracy, cases in re.findall(r"^  (\w+): ([\d.]+) % of (\d+)$", output, re.MULTILINE):
        files[VARIANTS[variant]].append((float(accuracy), int(cases)))
    rows: list[list[Cell]] = []
    for variant, results in files.items():
        total = sum(cases for _, cases in results)
        mean = sum(accuracy * cases for accuracy, cases in results) / total
        worst = min(accuracy for accuracy, _ in results)
        rows.append([variant, count(total), figure("{:.2f}", mean), figure("{:.2f}", worst)])
    return Table([f"Answers of {len(files['repeated'])} files", "Cases", "Accuracy (%)", "In the worst file (%)"], rows)
