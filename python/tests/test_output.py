import pytest

from tina_rl._output import write_line


def test_a_completion_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    write_line("a\x1b]0;b\x07\x9b\rc\td\n")
    assert capsys.readouterr().out == "a\\u001b]0;b\\u0007\\u009b\\u000dc\td\n\n"
