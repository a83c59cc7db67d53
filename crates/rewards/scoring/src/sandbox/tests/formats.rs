//! Checks that every test is run and counted, however it is written.

use super::*;

const FIRST: &str = "assert add(1, 2) == 3";
const SECOND: &str = "assert add(2, 2) == 4";

/// `WRONG_ADD` passes `FIRST` and fails `SECOND`.
async fn assert_counts(sandbox: &Sandbox, tests: &[&str], wrong: [usize; 2]) {
    let fill = |text: &&str| text.replace("FIRST", FIRST).replace("SECOND", SECOND);
    let row = json!({"tests": Vec::from_iter(tests.iter().map(fill))});
    assert_eq!(
        counts(sandbox, ADD, &row).await,
        [wrong[0] + wrong[1], 0],
        "{row}"
    );
    assert_eq!(counts(sandbox, WRONG_ADD, &row).await, wrong, "{row}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_script_runs_as_in_python() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for (tests, wrong) in [
        (
            "def verify(a, b, c):\n    assert add(a, b) == c\nfor case in [(1, 2, 3), (2, 2, 4)]:\n    verify(*case)",
            [0, 1],
        ),
        ("FIRST\nif __name__ == '__main__':\n    SECOND", [1, 1]),
        (
            "def slow(n):\n    add = 2 * n\n    return add\nassert add(2, 2) == slow(2)",
            [0, 1],
        ),
        ("import sys\nif add(2, 2) != 4:\n    sys.exit(1)", [0, 1]),
        (
            "def test(a, b, c):\n    assert add(a, b) == c\ntest(1, 2, 3)\ntest(2, 2, 4)",
            [1, 1],
        ),
        ("from calculator import add\nFIRST\nSECOND", [1, 1]),
        (
            "assert add(2, 2) == datetime.fromordinal(4).day and http.client.OK",
            [0, 1],
        ),
        ("main = add\nassert main(2, 2) == 4", [0, 1]),
        ("assert eval('add(2, 2)') == 4", [0, 1]),
    ] {
        assert_counts(&sandbox, &[tests], wrong).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn test_functions_and_classes_run_once_with_or_without_pytest() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for tests in [
        "async def test_a():\n    FIRST\nasync def test_b():\n    SECOND",
        "class Common:\n    def test_b(self):\n        SECOND\nclass TestAdd(Common):\n    def test_a(self):\n        FIRST",
        "class TestAdd:\n    @classmethod\n    def setup_class(cls):\n        cls.one = 1\n    def test_a(self):\n        \
         assert add(self.one, 2) == 3\n    class TestInner:\n        def test_b(self):\n            SECOND",
        "def test_a():\n    FIRST\n    return True\ndef test_b():\n    return add(2, 2) == 4",
        "import unittest\nclass T(unittest.TestCase):\n    def test_a(self, n):\n        assert add(n, 2) == 3\n    \
         def test_b(self):\n        SECOND\nT().test_a(1)",
        "def test_a():\n    FIRST\ndef test_b():\n    SECOND\nif __name__ == '__main__':\n    test_a()",
        "import unittest\ndef test_a():\n    FIRST\nclass T(unittest.TestCase):\n    def test_b(self):\n        SECOND\n    \
         @unittest.skip('later')\n    def test_c(self):\n        assert False\nunittest.main()",
    ] {
        assert_counts(&sandbox, &[tests], [1, 1]).await;
    }

    let same_names = ["def test_add():\n    SECOND", "def test_add():\n    FIRST"];
    assert_counts(&sandbox, &same_names, [1, 1]).await;
    let failing_setup = "import unittest\nclass T(unittest.TestCase):\n    @classmethod\n    def setUpClass(cls):\n        \
        SECOND\n    def test_a(self):\n        FIRST\n    def test_b(self):\n        FIRST";
    assert_counts(&sandbox, &[failing_setup], [0, 2]).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn fixtures_run_in_pytest_and_are_unscored_without_it() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let built_in = "def test_a(capsys):\n    FIRST\ndef test_b(monkeypatch):\n    SECOND";
    if !has_module("pytest") {
        let row = json!({"tests": built_in});
        let error = run(&sandbox, ADD, &row).await.unwrap_err();
        assert!(error.contains("pytest isn't installed"), "{error}");
        return;
    }

    for tests in [
        built_in,
        "import pytest\n@pytest.mark.parametrize('a', [1, 2, pytest.param(3, marks=pytest.mark.skip)])\n\
         def test_a(a):\n    assert add(a, 2) == pytest.approx(a + 2)\nif __name__ == '__main__':\n    \
         raise SystemExit(pytest.main([__file__]))",
        "import pytest\n@pytest.fixture(params=[1, 2])\ndef a(request):\n    yield request.param\n\
         def test_a(a):\n    assert add(a, 2) == a + 2\n@pytest.mark.xfail\ndef test_b():\n    assert False",
    ] {
        assert_counts(&sandbox, &[tests], [1, 1]).await;
    }

    let code = "import os, pathlib\ndef show(path):\n    print(pathlib.Path(path).read_text(), os.getlogin())";
    let tests = "def test_show(tmp_path, capsys, monkeypatch):\n    (tmp_path / 'a').write_text('b')\n    \
        monkeypatch.chdir(tmp_path)\n    monkeypatch.setattr('os.getlogin', lambda: 'c')\n    show('a')\n    \
        assert capsys.readouterr().out == 'b c\\n'";
    assert_eq!(
        counts(&sandbox, code, &json!({"tests": tests})).await,
        [1, 0]
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_test_whose_body_never_runs_pays_nothing() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for (tests, reason) in [
        ("def test_b():\n    yield\n    SECOND", "yield"),
        ("async def main():\n    SECOND\nmain()", "never run"),
        ("def test_b(unknown):\n    SECOND", "fixture"),
        (
            "import inspect\nassert '+' in inspect.getsource(add)",
            "source",
        ),
        (
            "class TestB:\n    def __init__(self):\n        pass\n    def test_b(self):\n        SECOND",
            "constructor",
        ),
        (
            "import unittest\nclass T(unittest.TestCase):\n    async def test_b(self):\n        SECOND",
            "never runs",
        ),
    ] {
        let row = json!({"tests": format!("{FIRST}\n{}", tests.replace("SECOND", SECOND))});
        let error = run(&sandbox, WRONG_ADD, &row).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }

    let row = json!({"tests": format!("cases = open('cases.txt')\n{FIRST}")});
    let error = run(&sandbox, ADD, &row).await.unwrap_err();
    assert!(error.contains("cases.txt"), "{error}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_solution_may_be_spread_over_several_blocks() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let row = json!({"tests": [FIRST, "assert sub(3, 2) == 1"]});
    let sub = "def sub(a, b):\n    return a - b";
    let indirect = "def add(a, b):\n    return same(a) + b";
    for blocks in [
        &[ADD, sub][..],
        &[&format!("{WRONG_ADD} + 1\n{sub}"), ADD, "sub = sub(1, 2)"],
        &[
            "def one():\n    return 1",
            sub,
            indirect,
            "def same(a):\n    return a * one()",
        ],
    ] {
        let completion = format!("```python\n{}\n```", blocks.join("\n```\n```python\n"));
        assert_eq!(
            counts(&sandbox, &completion, &row).await,
            [2, 0],
            "{completion}"
        );
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_program_takes_only_helpers_from_an_earlier_attempt() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let row = json!({"tests": {"inputs": ["1\n2\n"], "outputs": ["3"]}});
    let attempt = format!("{ADD}\na = int(input())\ndef main():\n    print(a)\nmain()");
    let program = "print(add(*[int(input()) for a in range(2)]))";
    let completion = format!("```\n{attempt}\n```\nCorrected:\n```\n{program}\n```");
    assert_eq!(counts(&sandbox, &completion, &row).await, [1, 0]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn many_calls_with_a_large_shared_argument_take_little_time() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let code = "class Table:\n    def __init__(self, rows):\n        self.rows = rows\n    \
        def get(self, n):\n        return self.rows[n][0]";
    let tests = "rows = [[n] * 300 for n in range(1000)]\ntable = Table(rows)\n\
        assert all(table.get(n) == n for n in range(1000))";
    assert_eq!(
        counts(&sandbox, code, &json!({"tests": tests})).await,
        [1, 0]
    );
}
