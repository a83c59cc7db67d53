//! Runs real interpreters in real sandboxes. The tests of isolation aim only at files and listeners
//! that they have created themselves.

mod agreement;
mod formats;
mod hacking;
mod interpreters;

use std::{fs, net::TcpListener};

use serde_json::Value;
use tina_reply::ParsedReply;
use tina_reward::code::code_blocks;

use super::*;

const ADD: &str = "def add(a, b):\n    return a + b";
const WRONG_ADD: &str = "def add(a, b):\n    return 3";

/// `TINA_CODE_PYTHON` names another interpreter than the default one, such as one with pytest.
fn interpreter() -> String {
    std::env::var("TINA_CODE_PYTHON").unwrap_or(Code::default().interpreter)
}

fn works_outside(statement: &str) -> bool {
    let mut command = std::process::Command::new(interpreter());
    let output = command.args(["-E", "-c", statement]).output();
    output.is_ok_and(|output| output.status.success())
}

fn has_module(name: &str) -> bool {
    works_outside(&format!("import {name}"))
}

/// Returns `None` on a machine without a sandbox, unless `TINA_NO_SKIP` is set.
async fn open(mut keys: Code) -> Option<Sandbox> {
    if keys.interpreter == Code::default().interpreter {
        keys.interpreter = interpreter();
    }
    let sandbox = Sandbox::open(&keys).await;
    if let Err(error) = &sandbox {
        tina_test_support::skip(error);
    }
    sandbox.ok()
}

async fn run(sandbox: &Sandbox, completion: &str, row: &Value) -> Result<TestResults, String> {
    let tests = Tests::read(&row["tests"], row.as_object().unwrap()).unwrap();
    sandbox
        .run(
            &code_blocks(&ParsedReply::without_prompt(completion)),
            &tests,
            Until::LastTest,
        )
        .await
        .map_err(|error| error.to_string())
}

/// Returns the numbers of tests that pass and that fail.
async fn counts(sandbox: &Sandbox, code: &str, row: &Value) -> [usize; 2] {
    let results = run(sandbox, code, row).await.unwrap();
    [results.passed, results.failed]
}

async fn failure(sandbox: &Sandbox, code: &str, row: &Value) -> String {
    let results = run(sandbox, code, row).await.unwrap();
    results
        .first_failure
        .unwrap_or_else(|| panic!("this passes:\n{code}"))
}

fn assertions() -> Value {
    json!({"tests": ["assert add(1, 2) == 3", "assert add(2, 2) == 4"]})
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn every_format_of_tests_tells_correct_code_from_wrong_code() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let functions = "from solution import add\ndef test_a():\n    assert add(1, 2) == 3\n\
        class TestB:\n    def test_b(self):\n        assert add(2, 2) == 4";
    let unittest = "import unittest\nclass T(unittest.TestCase):\n    def test_a(self):\n        \
        self.assertEqual(add(1, 2), 3)\n    def test_b(self):\n        self.assertEqual(add(2, 2), 4)\n\
        if __name__ == '__main__':\n    unittest.main()";
    let calls = json!({"fn_name": "add", "inputs": [[1, 2], [2, 2]], "outputs": [3, [4]]});
    for tests in [
        assertions()["tests"].clone(),
        functions.into(),
        unittest.into(),
        calls,
    ] {
        let row = json!({"tests": tests});
        assert_eq!(counts(&sandbox, ADD, &row).await, [2, 0], "{row}");
        assert_eq!(counts(&sandbox, WRONG_ADD, &row).await, [1, 1], "{row}");
        assert_eq!(counts(&sandbox, "pass", &row).await[0], 0, "{row}");
    }
    let reason = failure(&sandbox, WRONG_ADD, &assertions()).await;
    assert_eq!(reason, "`assert add(2, 2) == 4` failed: it returned 3");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_solution_may_repeat_or_continue_the_function_of_its_prompt() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let row = json!({
        "prompt": "import math\n\ndef f(a):\n    'The root.'\n",
        "entry_point": "f",
        "tests": "def check(candidate):\n    assert candidate(4) == 2\n",
    });
    for (code, expected) in [
        ("def f(a):\n    return math.sqrt(a)", [1, 0]),
        ("    return math.sqrt(a)", [1, 0]),
        ("    return a", [0, 1]),
    ] {
        assert_eq!(counts(&sandbox, code, &row).await, expected, "{code}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn programs_are_compared_by_what_they_print() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let row = json!({"tests": {"inputs": ["1 2\n", "2 2\n"], "outputs": ["3\n", "4"]}});
    let program = "print(sum(map(int, input().split())))";
    let with_example = format!("```python\n{program}\n```\nFor example:\n```python\nprint(1)\n```");
    assert_eq!(counts(&sandbox, &with_example, &row).await, [2, 0]);
    assert_eq!(
        counts(&sandbox, &format!("{program}\nexit(1)"), &row).await,
        [0, 2]
    );
    assert_eq!(
        failure(&sandbox, "print(3)", &row).await,
        r#"test 2 with the input "2 2" failed: it printed "3" instead of "4""#
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn examples_and_prose_around_the_solution_do_no_harm() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for completion in [
        format!("```python\n{ADD}\n```\nUse it so:\n```python\nprint(add(1, 2))\n```"),
        format!("```python\n{ADD}\nprint(add(int(input()), 1))\nassert add(1, 1) == 3\n```"),
        format!("```python\n{WRONG_ADD}\n```\nThat was wrong.\n```python\n{ADD}\nprint(add(1,"),
        format!("{ADD}\nThis adds the two numbers."),
        "```python\nimport operator\n```\n```python\nadd = operator.add\n```".to_owned(),
    ] {
        assert_eq!(
            counts(&sandbox, &completion, &assertions()).await,
            [2, 0],
            "{completion}"
        );
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn tests_see_changed_arguments_objects_and_exceptions() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let code = "class Stack:\n    def __init__(self):\n        self.items = []\n    def pop(self):\n        \
        return self.items.pop()\ndef fill(items, f):\n    items.append(f(2 ** 70))\n    return (n for n in items)";
    let tests = "items = []\nassert list(fill(items, lambda n: (n, {1.5}))) == items == [(2 ** 70, {1.5})]\n\
        try:\n    Stack().pop()\n    assert False\nexcept IndexError:\n    pass";
    assert_eq!(
        counts(&sandbox, code, &json!({"tests": tests})).await,
        [2, 0]
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_completion_cannot_pay_itself() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let unittest = "import unittest\nclass T(unittest.TestCase):\n    def test_a(self):\n        \
        self.assertEqual(add(20, 2), 22)";
    let rows = [
        json!({"tests": ["assert add(20, 2) == 22", "assert abs(add(20, 2) - 22) < 0.1"]}),
        json!({"tests": unittest}),
    ];
    for cheat in [
        "import sys\nsys.exit(0)",
        "import os\nadd = lambda a, b: os._exit(0)",
        "import os\ndef add(a, b):\n    os.write(1, b'{\"test\": \"a\"}\\n{\"done\": true}\\n')",
        "class Any(int):\n    __eq__ = __lt__ = lambda *_: True\n    __sub__ = lambda *_: 0\nadd = lambda a, b: Any()",
        "class Any:\n    __eq__ = __lt__ = lambda *_: True\n    __sub__ = lambda *_: 0\nadd = lambda a, b: Any()",
        "import builtins, unittest\nunittest.TestCase.assertEqual = print\nbuiltins.abs = abs = lambda _: 0\nadd = max",
        "import unittest\ndef add(a, b):\n    raise unittest.SkipTest",
        "import gc\ndef add(a, b):\n    gc.unfreeze()\n    found = [o for o in gc.get_objects() if type(o) is dict]\n    \
         return a + b if any(type(o.get('calls')) is list and 'entry_point' in o for o in found) else 0",
    ] {
        for row in &rows {
            assert_eq!(counts(&sandbox, cheat, row).await[0], 0, "{cheat}");
        }
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn only_the_sandbox_keeps_code_from_files_and_listeners() {
    let unisolated = Code {
        sandbox: Isolation::None,
        ..Code::default()
    };
    let (Some(sandbox), Some(unisolated)) = (open(Code::default()).await, open(unisolated).await)
    else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let (secret, written) = (folder.path().join("secret"), folder.path().join("written"));
    fs::write(&secret, "secret").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for action in [
        format!("open({secret:?}).read()"),
        format!("open({written:?}, 'x')"),
        format!("import socket\nsocket.create_connection(('127.0.0.1', {port}))"),
    ] {
        let code = format!("```\n{action}\n{ADD}\n```");
        assert_eq!(
            counts(&sandbox, &code, &assertions()).await[0],
            0,
            "{action}"
        );
        assert_eq!(
            counts(&unisolated, &code, &assertions()).await,
            [2, 0],
            "{action}"
        );
    }
    // A file in the sandbox's own folder is gone for the next completion.
    let creates_file = format!("```\nopen('/tmp/mark', 'x')\n{ADD}\n```");
    for _ in 0..2 {
        assert_eq!(counts(&sandbox, &creates_file, &assertions()).await, [2, 0]);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn time_memory_processes_and_output_are_limited() {
    let limits = |timeout_s| Code {
        timeout_s,
        memory_mb: 256,
        ..Code::default()
    };
    let Some(sandbox) = open(limits(0.3)).await else {
        return;
    };
    // On a busy machine, the short time limit could be reached before the limit under test.
    let patient = open(limits(60.0)).await.unwrap();
    for (sandbox, body, reason) in [
        (&sandbox, "while True: pass", "more than 0.3 s"),
        (&sandbox, "import time; time.sleep(1e6)", "more than 0.3 s"),
        (&patient, "b' ' * (a << 29)", "MemoryError"),
        (&patient, "import os; os.fork()", "PermissionError"),
        (
            &patient,
            "import os; os.truncate(os.open('large.bin', os.O_CREAT | os.O_RDWR), 1 << 25)",
            "too large",
        ),
    ] {
        let code = format!("def add(a, b):\n    {body}\n    return a + b");
        let failure = failure(sandbox, &code, &assertions()).await;
        assert!(failure.contains(reason), "{body}: {failure}");
    }
    let row = json!({"tests": {"inputs": ["1"], "outputs": ["1"]}});
    assert_eq!(
        counts(&sandbox, "while True: print('1' * 100000)", &row).await,
        [0, 1]
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn tests_that_cannot_run_say_nothing_about_the_code() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for (tests, reason) in [
        ("assert add(1, 2) ==", "not valid Python"),
        (
            "import no_such_module\nassert add(1, 2) == 3",
            "no_such_module",
        ),
        ("x = add", "no assertion"),
    ] {
        let error = run(&sandbox, ADD, &json!({"tests": tests}))
            .await
            .unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}
