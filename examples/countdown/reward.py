"""Pays for any of the expressions that make_data.py has listed for the problem."""

from typing import Any


def compute_score(solution_str: str, extra_info: dict[str, Any]) -> float:
    return float(solution_str.strip() in extra_info["solutions"])
