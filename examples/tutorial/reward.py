import re


def compute_score(solution_str: str, ground_truth: str) -> float:
    """Returns 1 if the last number of the completion is the reference answer, else 0."""
    numbers = re.findall(r"-?\d+(?:\.\d+)?", solution_str)
    if not numbers:
        return 0.0
    return float(float(numbers[-1]) == float(ground_truth))
