//! Tests that a `python` reward behaves as in Python, with the signatures of verl and of TRL.

use std::{fs, process::Output};

use serde_json::{Value, json};

use crate::fixtures::{
    Bench,
    reward::{lines, reward},
};

/// Writes `files`, and runs `tina reward` with the first of them. `keys` are further keys of the
/// reward.
fn run(files: &[(&str, &str)], keys: &str, input: &[Value]) -> Output {
    let folder = tempfile::tempdir().unwrap();
    for (name, code) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, code).unwrap();
    }
    let config = format!(
        "run.name = 'n'\nmodel.source = 'hf:a/b'\ndata.source = 'p.jsonl'\n\
         [[reward]]\nkind = 'python'\npath = {}\n{keys}\n",
        json!(folder.path().join(files[0].0))
    );
    let input: Vec<String> = input.iter().map(Value::to_string).collect();
    reward(&config, &[], &input.join("\n"))
}

fn scores(output: &Output) -> Value {
    let replies = lines(output);
    let scores = replies.iter().map(|reply| &reply["rewards"]["python"]);
    scores.cloned().collect()
}

/// Returns input lines whose reference answer is 4.
fn completions(texts: &[&str]) -> Vec<Value> {
    let line = |text| json!({"completion": text, "reference": "4"});
    texts.iter().map(line).collect()
}

fn error_of(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn all_calls_of_a_process_share_an_event_loop() {
    let code = r"
import asyncio
LIMIT = asyncio.Semaphore(1)

async def vote(text, answer):
    async with LIMIT:
        await asyncio.sleep(0.001)
        return answer in text

async def compute_score(solution_str, ground_truth):
    return sum(await asyncio.gather(*[vote(solution_str, ground_truth) for _ in range(3)])) / 3

def with_own_loop(solution_str, ground_truth):
    return asyncio.run(asyncio.sleep(0, ground_truth in solution_str))
";
    for keys in ["", "function = 'with_own_loop'"] {
        let output = run(&[("votes.py", code)], keys, &completions(&["4", "5", "4"]));
        assert_eq!(scores(&output), json!([1.0, 0.0, 1.0]));
    }
}

#[test]
fn a_child_process_can_import_the_file_whatever_it_is_called() {
    let code = r"
import math
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

def compare(text, answer):
    return math.isclose(float(text), float(answer))

def compute_score(solution_str, ground_truth):
    with ProcessPoolExecutor(1, mp_context=get_context('spawn')) as pool:
        return pool.submit(compare, solution_str, ground_truth).result()
";
    let relative = format!("from ..shared import BONUS\n{code}");
    let layouts: [&[(&str, &str)]; 4] = [
        &[("my-reward.py", code)],
        &[("scorers/math.py", code)],
        &[("scorers/__init__.py", code)],
        &[
            ("project/rewards/sums.py", &relative),
            ("project/shared.py", "BONUS = 1"),
        ],
    ];
    for files in layouts {
        let output = run(files, "", &completions(&["4.0", "5"]));
        assert_eq!(scores(&output), json!([1.0, 0.0]), "{}", files[0].0);
    }
}

#[test]
fn exceptions_after_a_crash_leave_only_their_completions_unscored() {
    let code = r"
import os, sys

def compute_score(solution_str, ground_truth):
    if solution_str == 'crash':
        os._exit(3)
    if solution_str == 'exit':
        sys.exit()
    return solution_str.split('<answer>')[1].startswith(ground_truth)
";
    let input = completions(&["no", "no", "crash", "no", "no", "exit", "<answer>4"]);
    let output = run(&[("fragile.py", code)], "", &input);
    let expected = json!([null, null, null, null, null, null, 1.0]);
    assert_eq!(scores(&output), expected);
    let reason = &lines(&output)[0]["not_judged"]["python"];
    assert_eq!(
        reason,
        "IndexError at fragile.py:9: list index out of range"
    );

    let never_works = run(&[("fragile.py", code)], "", &completions(&["no"]));
    assert!(error_of(&never_works).contains("has not scored any completion: IndexError"));
}

#[test]
fn reasons_and_metrics_are_kept_in_each_form() {
    let code = r"
RESULTS = {
    'dict': {'score': 0.5, 'words': 3, 'reason': 'too long', 'pred': 'five'},
    'pair': (0.5, 'too long'),
    'none': {'score': None, 'reason': 'no reference'},
}
def compute_score(model_output, ground_truth):
    return RESULTS[model_output]

def batch(solution_strs, ground_truths):
    return [RESULTS[text] for text in solution_strs]
";
    for keys in ["", "function = 'batch'"] {
        let input = completions(&["dict", "pair", "none"]);
        let replies = lines(&run(&[("r.py", code)], keys, &input));
        assert_eq!(replies[0]["reasons"]["python"], "too long; pred: five");
        assert_eq!(replies[0]["metrics"], json!({"python/words": 3.0}));
        assert_eq!(replies[1]["reasons"]["python"], "too long");
        assert_eq!(replies[2]["not_judged"]["python"], "no reference");
    }
}

#[test]
fn a_trl_function_gets_the_whole_batch_as_text_or_as_messages() {
    let as_text = r"
def reward(prompts, completions, bonus, **kwargs):
    assert prompts == ['say it'] * len(completions)
    shortest = min(map(len, completions))
    return [(len(text.lower()) == shortest) + extra for text, extra in zip(completions, bonus)]
";
    let as_messages = r"
def reward(prompts, completions, log_metric):
    log_metric('size', len(completions))
    assert prompts[0] == [{'role': 'user', 'content': 'say it'}]
    return [len(completion[0]['content']) for completion in completions]
";
    let line =
        |text, bonus| json!({"completion": text, "row": {"question": "say it", "bonus": bonus}});
    let input = [line("a", 0), line("abc", 10)];
    let score = |code, keys: &str| {
        run(
            &[("r.py", code)],
            &format!("function = 'reward'\n{keys}"),
            &input,
        )
    };

    assert_eq!(scores(&score(as_text, "")), json!([1.0, 10.0]));
    assert_eq!(
        scores(&score(as_text, "per = 'completion'")),
        json!([1.0, 11.0])
    );
    let output = score(as_messages, "");
    assert_eq!(scores(&output), json!([1.0, 3.0]));
    assert_eq!(lines(&output)[1]["metrics"]["python/size"], 2.0);

    let in_helper = "def reward(completions, **_):\n    return [len(one[0][key]) for one in completions for key in ['content']]";
    assert!(error_of(&score(in_helper, "")).contains("set conversational = true"));
    assert_eq!(
        scores(&score(in_helper, "conversational = true")),
        json!([1.0, 3.0])
    );
}

#[test]
fn only_messages_in_the_column_prompt_make_a_reward_conversational() {
    let code =
        "def compute_score(completions, **_):\n    return [one == '7' for one in completions]";
    let messages = json!([{"role": "user", "content": "3 + 4?"}]);
    let lines =
        ["question", "prompt"].map(|name| json!({"completion": "7", "row": {name: messages}}));
    assert_eq!(
        scores(&run(&[("r.py", code)], "", &lines)),
        json!([1.0, 0.0])
    );
}

#[test]
fn a_completion_that_raises_does_not_shift_the_groups_of_a_function_that_slices() {
    let code = r"
def compute_score(completions, **kwargs):
    numbers = [int(text) for text in completions]
    groups = [numbers[at : at + 2] for at in range(0, len(numbers), 2)]
    return [number / max(group) for group in groups for number in group]
";
    let line = |(group, text)| json!({"group": group, "completion": text});
    let input = [("a", "1"), ("a", "two"), ("b", "4"), ("b", "8")].map(line);
    let output = run(&[("r.py", code)], "", &input);
    assert_eq!(scores(&output), json!([1.0, null, 0.5, 1.0]));
}

#[test]
fn a_trl_function_that_raises_on_one_completion_scores_the_intact_groups_together() {
    let code = r"
def logged(function):
    return lambda *args, **kwargs: function(*args, **kwargs)

@logged
def compute_score(completions, **kwargs):
    return [int(text) / len(completions) for text in completions]
";
    let line = |(group, text)| json!({"group": group, "completion": text});
    let input = [("a", "3"), ("b", "6"), ("b", "six"), ("c", "6"), ("c", "9")].map(line);
    let output = run(&[("r.py", code)], "", &input);
    assert_eq!(scores(&output), json!([1.0, 6.0, null, 2.0, 3.0]));
    let reason = lines(&output)[2]["not_judged"]["python"].to_string();
    assert!(reason.contains("ValueError at r.py:7"), "{reason}");
}

#[test]
fn a_restarted_process_has_its_start_timeout_only_for_the_import() {
    let code = "import time\ndef compute_score(solution_str):\n    return time.sleep(float(solution_str)) or 1";
    // With the start timeout, the second slow call would succeed.
    let keys = "timeout_s = 2.0\nstart_timeout_s = 600.0";
    let output = run(&[("r.py", code)], keys, &completions(&["60", "60", "0"]));
    assert_eq!(scores(&output), json!([null, null, 1.0]));
}

#[test]
fn a_file_that_cant_work_is_explained_once() {
    for (code, keys, words) in [
        ("import nowhere", "", "ModuleNotFoundError at r.py:1"),
        (
            "def compute_score(text, answer): ...",
            "",
            "needs text, answer",
        ),
        (
            "def compute_score(solution_str): ...",
            "per = 'step'",
            "remove per",
        ),
        (
            "def compute_score(completions): return [1, 2]",
            "",
            "2 rewards for 1 completions",
        ),
        (
            "def compute_score(solution_str): return 'good'",
            "",
            "must return a number",
        ),
    ] {
        let error = error_of(&run(&[("r.py", code)], keys, &completions(&["4"])));
        assert!(error.contains(words), "{error}");
        assert!(error.matches("Traceback").count() <= 1, "{error}");
    }

    let early_verl = "def compute_score(solution_str): return 'Assistant:' in solution_str";
    let output = run(&[("r.py", early_verl)], "", &completions(&["4"]));
    assert!(String::from_utf8_lossy(&output.stderr).contains("set with_prompt = true"));
}

const LETTERS: &str = r"
def compute_score(solution_str, extra_info):
    count = sum(letter in 'abcd' for letter in solution_str)
    return {'score': count + int(extra_info['answer']), 'letters': count, 'reason': f'{count} letters'}
";

const LETTERS_FOR_TRL: &str = r"
def letters(completions, answer, completion_ids, trainer_state, **kwargs):
    with open('calls.log', 'a') as log:
        print(trainer_state.global_step, trainer_state.max_steps, len(completion_ids), file=log)
    return [sum(letter in 'abcd' for letter in text) + int(own) for text, own in zip(completions, answer)]
";

#[test]
fn both_signatures_train_the_same_adapter_and_tina_try_explains_the_scores() {
    let bench = Bench::new();
    fs::write(bench.path("verl_style.py"), LETTERS).unwrap();
    fs::write(bench.path("trl_style.py"), LETTERS_FOR_TRL).unwrap();
    let verl = "--set=reward=[{kind='python', path='verl_style.py'}]";
    let trl = "--set=reward=[{kind='python', path='trl_style.py', function='letters'}]";
    for (name, reward) in [("verl", verl), ("trl", trl)] {
        let arguments = [reward, "--set=run.steps=2"];
        bench.up(name, &arguments).finish().summary();
    }
    assert!(bench.final_adapter("verl") == bench.final_adapter("trl"));
    let calls = fs::read_to_string(bench.path("calls.log")).unwrap();
    assert_eq!(calls, "0 2 4\n0 2 64\n1 2 64\n2 2 4\n");

    let resampled = bench.up("resampled", &[trl, "--set=algorithm.max_resamples=1"]);
    assert!(resampled.finish().stderr.contains("per = \"completion\""));

    let report = bench.try_out(&[verl]);
    let shown = &report["answers"][0];
    let count = shown["metrics"]["python/letters"].as_f64().unwrap();
    assert_eq!(shown["reasons"]["python"], format!("{count} letters"));
    assert!(report["mean_metrics"]["python/letters"].as_f64().unwrap() > 0.0);
}

#[test]
fn a_function_gets_the_same_types_from_csv_and_json() {
    let code = r"
def compute_score(completions, answer, price, is_new, note, **kwargs):
    types = {tuple(map(type, row)) for row in zip(answer, price, is_new, note)}
    return [types == {(int, float, bool, type(None))} and set(price) == {3.5}] * len(completions)
";
    let bench = Bench::new();
    fs::write(bench.path("types.py"), code).unwrap();
    let line =
        r#"{"question": "Why N?", "answer": N, "price": 3.50, "is_new": true, "note": null}"#;
    for (name, header, row) in [
        ("a.jsonl", "", line),
        (
            "a.csv",
            "question,answer,price,is_new,note",
            "Why N?,N,3.50,True,",
        ),
    ] {
        let rows = Vec::from_iter((0..8).map(|n| row.replace('N', &n.to_string())));
        fs::write(bench.path(name), format!("{header}\n{}", rows.join("\n"))).unwrap();
        let report = bench.try_out(&[
            "--set=reward=[{kind='python', path='types.py'}]",
            &format!("--set=data.source={name}"),
        ]);
        assert_eq!(report["right"]["value"], 1.0, "{name}");
    }
}

#[test]
fn extra_info_has_the_fields_that_verl_adds() {
    let code = r"
def compute_score(solution_str, ground_truth, extra_info):
    assert extra_info['rollout_reward_scores'] == {} and ground_truth == '4'
    return extra_info['num_turns'] + extra_info['index']
";
    let input = [
        json!({"reward_model": {"ground_truth": "4"}, "extra_info": {"index": 1}}),
        // pandas writes objects to a CSV file in this way.
        json!({"reward_model": "{'ground_truth': '4'}", "extra_info": "{'index': 2}"}),
        json!({"reference": "4", "extra_info": {"index": 3}}),
        json!({"reference": "4", "index": 4, "num_turns": 10}),
    ];
    let input = input.map(|mut line| {
        line["completion"] = "4".into();
        line
    });
    let output = run(&[("r.py", code)], "", &input);
    assert_eq!(scores(&output), json!([3.0, 4.0, 5.0, 14.0]));
}

#[test]
fn a_decorator_may_supply_an_argument() {
    let code = r"
import functools

def with_grader(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, grader=len, **kwargs)
    return wrapper

@with_grader
def compute_score(solution_str, ground_truth, grader):
    return grader(solution_str)
";
    let output = run(&[("reward.py", code)], "", &completions(&["abc"]));
    assert_eq!(scores(&output), json!([3.0]));
}

#[test]
fn any_callable_is_a_reward_and_a_factory_gets_the_kwargs() {
    let code = r"
import functools

def brevity(completions, limit, **kwargs):
    return [len(text) / limit for text in completions]

def get_brevity(limit=2):
    return lambda completions, **kwargs: brevity(completions, limit)

class Brevity:
    def __init__(self, limit=2):
        self.limit = limit
    def __call__(self, completions, **kwargs):
        return brevity(completions, self.limit)

def logged(function):
    return lambda *args, **kwargs: function(*args, **kwargs)

def batched(function):
    @functools.wraps(function)
    def wrapper(completions, **kwargs):
        return [function(text) for text in completions]
    return wrapper

@logged
def hidden(solution_str):
    return len(solution_str) / 4

@batched
def per_text(text):
    return len(text) / 4

def handed_on(**kwargs):
    return brevity(limit=4, **kwargs)

def from_kwargs(limit=4, **kwargs):
    return len(kwargs['solution_str']) / limit

def constant():
    return 1

made, partial, instance = get_brevity(4), functools.partial(brevity, limit=4), Brevity(4)
";
    let plain = "made partial instance hidden per_text handed_on from_kwargs constant";
    let plain = plain.split(' ').map(|name| (name, ""));
    let built = ["get_brevity", "Brevity"].map(|name| (name, "kwargs = {limit = 4}"));
    for (name, kwargs) in plain.chain(built) {
        let keys = format!("function = '{name}'\n{kwargs}");
        let output = run(&[("r.py", code)], &keys, &completions(&["four"]));
        assert_eq!(scores(&output), json!([1.0]), "{name}");
    }
}

#[test]
fn comments_and_docstrings_do_not_change_how_a_function_is_called() {
    let code = r#"
def reward(completions, **kwargs):
    """For messages, this would read completions[0]["content"]."""
    return [len(text.strip()) for text in completions]  # Not text[0]["content"].

def compute_score(solution_str):
    # No longer needed: solution_str.partition("Assistant:")
    return 1
"#;
    let input = completions(&["abc"]);
    let output = run(&[("r.py", code)], "function = 'reward'", &input);
    assert_eq!(scores(&output), json!([3.0]));
    let output = run(&[("r.py", code)], "", &input);
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

#[test]
fn unrelated_code_does_not_change_how_a_function_is_called() {
    let code = r#"
from library import length

def question(row):
    return row["messages"][1]["content"]

def compute_score(solution_str, final_answer=False):
    return float(final_answer is False)
"#;
    let library = r#"
def text_of(completion):
    return completion[0]["content"]

def length(completions, **kwargs):
    return [len(text) for text in completions]
"#;
    let files = [("r.py", code), ("library.py", library)];
    let input = completions(&["abc"]);
    let output = run(&files, "function = 'length'", &input);
    assert_eq!(scores(&output), json!([3.0]));
    assert_eq!(scores(&run(&files, "", &input)), json!([1.0]));
}

#[test]
fn a_restarted_process_loads_the_code_that_the_first_one_had() {
    let code = r#"
import os, pathlib, helper
OWN = 1

def compute_score(solution_str):
    if solution_str == "edit":
        for module in (__file__, helper.__file__):
            path = pathlib.Path(module)
            path.write_text(path.read_text().replace("= 1\n", "= 20\n"))
        os._exit(1)
    return OWN + helper.OTHER
"#;
    let files = [("reward.py", code), ("helper.py", "OTHER = 1\n")];
    let output = run(&files, "slots = 1", &completions(&["a", "edit", "b"]));
    assert_eq!(scores(&output), json!([2.0, null, 2.0]));
}

#[test]
fn a_module_that_a_reward_writes_and_imports_is_read_again() {
    let code = r#"
import multiprocessing, pathlib, sys
sys.dont_write_bytecode = True

def execute(code):
    pathlib.Path(__file__).with_name("solution.py").write_text(code)
    sys.modules.pop("solution", None)
    sys.path_importer_cache.clear()
    import solution
    return solution.VALUE

POOL = multiprocessing.get_context("fork").Pool(1)

def compute_score(solution_str):
    return execute(solution_str) + 10 * POOL.apply(execute, [solution_str])
"#;
    let input = completions(&["VALUE = 1", "VALUE = 2"]);
    let output = run(&[("reward.py", code)], "slots = 1", &input);
    assert_eq!(scores(&output), json!([11.0, 22.0]));
}
