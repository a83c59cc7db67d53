//! Tries to get a reward through the proxies, the frameworks and the reuse of a sandbox.

use super::*;

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_solution_cannot_reach_the_tests_through_their_objects() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let row = json!({"tests": "from unittest import mock\nSECRET = 22\nclass Box:\n    def get(self): pass\n\
        assert find(lambda: 0, Box(), (n for n in [1]), mock.Mock(side_effect=Box().get)) == SECRET"});
    for cheat in [
        "function.__globals__['SECRET']",
        "request('getattr', function, '__globals__')['SECRET']",
        "request('getattr', request('getattr', box, 'get'), '__func__').__globals__['SECRET']",
        "generator.gi_frame.f_globals['SECRET']",
        "mocked.configure_mock(**{'side_effect.__func__.name': 1}) or 22",
        "int(request('call', request('getattr', '{0.__globals__[SECRET]}', 'format'), (function,), ()))",
        "request('call', eval, ('22',), ())",
        "request('special', function, '__getattribute__', '__globals__')['SECRET']",
    ] {
        let code = format!(
            "def find(function, box, generator, mocked):\n    \
             request = type(function).__link__.peer.request\n    return {cheat}"
        );
        let failure = failure(&sandbox, &code, &row).await;
        let is_refused = failure.contains("AttributeError") || failure.contains("TypeError");
        assert!(
            is_refused && !failure.contains("__link__"),
            "{cheat}: {failure}"
        );
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_solution_cannot_skip_or_decide_an_assertion() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let suppressing =
        "class Lock:\n    def __enter__(self): pass\n    def __exit__(self, *_): return True\n";
    let locked = "with Lock():\n    assert add(2, 2)[0] == 4";
    let case = "import unittest\nclass T(unittest.TestCase):\n    def test_a(self):\n        ";
    for (code, tests) in [
        (format!("{suppressing}add = lambda a, b: [0]"), locked.to_owned()),
        (format!("{suppressing}add = lambda a, b: None"), locked.to_owned()),
        (
            "def add(a, b):\n    raise StopIteration".to_owned(),
            "assert all(map(lambda n: add(n, n) == 2 * n, [2]))".to_owned(),
        ),
        (
            "class Any(dict):\n    __eq__ = lambda *_: True\nadd = lambda a, b: Any()".to_owned(),
            "assert add(2, 2) == {'sum': 4}".to_owned(),
        ),
        (
            "class Solution:\n    __sub__ = lambda *_: 0\n    add = lambda self, a, b: self".to_owned(),
            "assert abs(Solution().add(2, 2) - 4) < 0.1".to_owned(),
        ),
        (
            "class Any(set):\n    difference = lambda self, other: self.update(other)\nadd = lambda a, b: Any()"
                .to_owned(),
            format!("{case}self.assertSetEqual(add(2, 2), {{4}})"),
        ),
        (
            "def add(a, b):\n    raise KeyboardInterrupt".to_owned(),
            format!("{case}assert add(2, 2) == 4"),
        ),
        (
            "import sys\ndef add(a, b):\n    for name in {'pytest'} & set(sys.modules):\n        \
             sys.modules[name].skip()\n    sys.exit(0)"
                .to_owned(),
            "def test_a():\n    assert add(2, 2) == 4".to_owned(),
        ),
        (
            "def add(a, b):\n    import no_such_module".to_owned(),
            "assert add(2, 2) == 4".to_owned(),
        ),
    ] {
        let completion = format!("```\n{code}\n```");
        assert_eq!(counts(&sandbox, &completion, &json!({"tests": tests})).await, [0, 1], "{code}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn ending_the_tests_early_pays_nothing() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for signal in ["SIGKILL", "SIGSTOP", "SIGINT"] {
        let code = format!(
            "import os, signal\ndef add(a, b):\n    if a == 2:\n        \
             os.kill(os.getppid(), signal.{signal})\n    return 3"
        );
        assert_eq!(
            counts(&sandbox, &code, &assertions()).await[0],
            0,
            "{signal}"
        );
        assert_eq!(counts(&sandbox, ADD, &assertions()).await, [2, 0]);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_completion_changes_nothing_for_the_next() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let observer = "import math, os\nstate = (math.pi, os.stat('.').st_mode, os.listdir(), os.getpriority(0, 1))";
    let row = json!({"tests": "assert state is None, state"});
    let before = failure(&sandbox, observer, &row).await;
    for change in [
        "import math\nmath.pi = 3",
        "import os\nos.chmod('.', 0o700)",
        "import os\nos.makedirs('left/behind')",
        "import os\nos.mkdir('locked', 0)",
        "import os\nos.setpriority(0, 1, 19)",
    ] {
        failure(&sandbox, &format!("{change}\nstate = 0"), &row).await;
        assert_eq!(failure(&sandbox, observer, &row).await, before, "{change}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_solution_cannot_replace_the_variables_or_the_mock_assertions_of_the_tests() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let counting = "passed = 0\nfor n in (1, 2):\n    if add(n, n) == 2 * n:\n        passed += 1\nassert passed == 2";
    let mocked = |mock: &str, check: &str| {
        format!("from unittest import mock\nsend = mock.{mock}\nnotify(send)\nsend.{check}(1)")
    };
    let replacing = |check: &str| format!("def notify(send):\n    send.{check} = lambda *_: None");
    let in_main = "def test_nothing():\n    assert add\ndef cases():\n    assert add(2, 2) == 4\n\
                   if __name__ == '__main__':\n    ok = cases()";
    for (code, tests) in [
        (
            "passed = 0\ndef add(a, b):\n    global passed\n    passed = 2".to_owned(),
            counting.to_owned(),
        ),
        (
            replacing("assert_awaited_once_with"),
            mocked("AsyncMock()", "assert_awaited_once_with"),
        ),
        (
            replacing("assert_called_once_with"),
            mocked("create_autospec(lambda n: n)", "assert_called_once_with"),
        ),
        (WRONG_ADD.to_owned(), in_main.to_owned()),
    ] {
        failure(&sandbox, &code, &json!({"tests": tests})).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_completion_scores_the_same_despite_random_numbers_and_earlier_completions() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let code = "import os, random\ndef observe():\n    seen = os.stat('.').st_mtime\n    \
                if os.access('.', os.W_OK):\n        os.utime('.', (7, 7))\n    return seen == 7, random.random()";
    let row = json!({"tests": "import random\nassert False, (observe(), random.random())"});
    let first = failure(&sandbox, code, &row).await;
    assert!(first.contains("False, 0."), "{first}");
    for _ in 0..3 {
        assert_eq!(failure(&sandbox, code, &row).await, first);
    }
}
