"""Checks the rule that accepts correct answers in prose."""

import pytest
from gsm8k_360m import ends_with_reference


@pytest.mark.parametrize(
    ("completion", "reference", "is_correct"),
    [
        ("To find the answer, we divide: 48/2 = 24.\nAltogether she sold 72 clips.", "72", True),
        ("She sold 72 clips in 2 months.", "72", False),
        ("It costs $1,200.00.", "1200", True),
        ("It costs $1,200.", "200", False),
        ("3-10=-7", "-7", True),
        ("3-10=-7", "7", False),
        ("I can't tell.", "0", False),
    ],
)
def test_only_the_last_number_counts(completion, reference, is_correct):
    assert ends_with_reference(completion, reference) == is_correct
