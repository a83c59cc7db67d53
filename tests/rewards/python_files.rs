//! Tests what `tina init` and `tina check` find out by importing a reward file, and the reward files
//! that `tina init` writes.

use std::fs;

use serde_json::{Value, json};

use crate::fixtures::{Bench, tina};

/// Runs `tina init` with the reward file `code`, and returns its output and the config.
fn init(bench: &Bench, code: &str) -> (String, String) {
    fs::write(bench.path("mine.py"), code).unwrap();
    let ended = bench.run(&[
        "init",
        "problems.jsonl",
        "--reward=mine.py",
        "--model=model",
        "--overwrite",
    ]);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    let config = fs::read_to_string(bench.path("problems.toml")).unwrap();
    (ended.stdout, config)
}

fn functions(config: &str) -> Vec<&str> {
    let names = config
        .lines()
        .filter_map(|line| line.strip_prefix("function = "));
    names.map(|name| name.trim_matches('"')).collect()
}

#[test]
fn init_takes_the_accuracy_from_the_only_function_that_reads_the_answer() {
    let tidy = "def tidy(completions, answer, **kwargs): return [1 for _ in completions]\n";
    let right = "def right(completions, **kwargs): return kwargs['answer']\n";
    let near = "def near(completions, answer): return answer\n";
    let bench = Bench::new();
    let eval_reward = |code: &[&str]| {
        let config: toml::Table = init(&bench, &code.concat()).1.parse().unwrap();
        config["eval"].get("reward").cloned()
    };
    assert_eq!(eval_reward(&[tidy, right]), Some("right".into()));
    assert_eq!(eval_reward(&[near, tidy]), Some("near".into()));
    assert_eq!(eval_reward(&[tidy, right, near]), None);
}

#[test]
fn init_uses_every_trl_reward_and_says_what_it_leaves_out() {
    let code = r#"
import functools

def compute_score(solution_str, ground_truth):
    return ground_truth in solution_str

async def correctness(
    completions,
    answer,
):
    return list(map(compute_score, completions, answer))

def get_brevity(limit=100):
    def brevity(completions, **kwargs): ...
    return brevity

def get_repetition(ngram_size):
    return lambda completion_ids, **kwargs: ...

def contains(completions, word): ...
polite = functools.partial(contains, word='please')

class Tidy:
    def __call__(self, completions, **kwargs): ...

def main():
    def inner(completions): ...
    open('trained', 'w')

NOT_CODE = """
def quoted(completions): ...
"""
"#;
    let bench = Bench::new();
    let (printed, config) = init(&bench, code);
    assert_eq!(
        functions(&config),
        ["correctness", "get_brevity", "polite", "Tidy"]
    );
    for line in [
        "left out: compute_score (a helper of correctness)",
        "left out: get_repetition (a factory that needs ngram_size",
        "left out: contains (part of polite)",
        "left out: main (no parameter such as completions",
    ] {
        assert!(printed.contains(line), "{line}: {printed}");
    }
    assert!(!bench.path("trained").exists() && !bench.path("__pycache__").exists());
}

#[test]
fn init_uses_one_function_of_verl() {
    let bench = Bench::new();
    let helper = "def extract(solution_str): ...\n";
    let own = format!("{helper}def mine(solution_str, ground_truth): extract(solution_str)\n");
    assert_eq!(functions(&init(&bench, &own).1), ["mine"]);

    let (printed, _) = init(&bench, &format!("{own}def other(text, ground_truth): ..."));
    assert!(
        printed.contains("left out: mine, other (verl's"),
        "{printed}"
    );
    assert!(printed.contains("The run can't start yet"), "{printed}");

    // A part of a reward that can't be called is not the reward.
    let unusable = format!("{own}def compute_score(inputs): mine(*inputs)");
    let (printed, _) = init(&bench, &unusable);
    assert!(
        printed.contains("mine (a helper of compute_score)"),
        "{printed}"
    );
    assert!(printed.contains("The run can't start yet"), "{printed}");

    let both = "def compute_score(solution_str): ...\ndef short(completions): ...";
    let (printed, config) = init(&bench, both);
    assert!(functions(&config).is_empty() && printed.contains("left out: short"));
}

#[test]
fn only_code_that_looks_for_the_models_turn_gets_the_prompt() {
    let bench = Bench::new();
    for (body, gets_prompt) in [
        ("return after_turn(solution_str)", true),
        (
            "# solution_str.partition('Assistant:')\n    return 1",
            false,
        ),
        ("return judge(f'Assistant: {solution_str}')", false),
    ] {
        let code = format!(
            "TURN = 'Assistant:'\ndef after_turn(text):\n    return text.split(TURN)[1]\n\
             def compute_score(solution_str, ground_truth):\n    {body}\n"
        );
        let (printed, config) = init(&bench, &code);
        assert_eq!(config.contains("with_prompt = true"), gets_prompt, "{body}");
        assert_eq!(printed.contains("with_prompt"), gets_prompt, "{body}");
    }
}

#[test]
fn init_says_why_a_file_cant_be_imported() {
    let bench = Bench::new();
    for (code, words) in [
        ("import nowhere", "No module named 'nowhere'. Install"),
        ("x = 1\ndef f(:", "SyntaxError at mine.py:2:"),
        ("import os\nprint('bye')\nos._exit(1)", "\"bye\""),
    ] {
        let (printed, _) = init(&bench, code);
        assert!(printed.contains("The run can't start yet"), "{printed}");
        assert!(printed.contains(words), "{printed}");
    }
}

#[test]
fn check_fails_on_a_mistake_and_warns_of_what_this_machine_lacks() {
    let bench = Bench::new();
    let valid = "def compute_score(solution_str): ...";
    for (code, keys, status, words) in [
        ("x = 1\ndef f(:", "", 1, "SyntaxError at r.py:2:"),
        ("def mine(completions): ...", "", 1, "one of: mine"),
        ("def compute_score(text): ...", "", 1, "needs text"),
        ("import nowhere", "", 0, "No module named 'nowhere'"),
        (valid, ", interpreter='no-python'", 0, "can't be started"),
        (
            "import threading\nthreading.Event().wait()",
            ", start_timeout_s=0.2",
            0,
            "wasn't imported within 0.2 s",
        ),
    ] {
        fs::write(bench.path("r.py"), code).unwrap();
        let reward = format!("--set=reward=[{{kind='python', path='r.py'{keys}}}]");
        let ended = bench.run(&["check", "run.toml", "--set=run.name=n", &reward]);
        assert_eq!(ended.status, Some(status), "{}", ended.stderr);
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
}

#[test]
fn the_generated_reward_for_reasoning_gym_scores_only_the_final_answer() {
    let bench = Bench::new();
    let row = |at| {
        let metadata = json!({"source_dataset": "leg_counting", "source_index": at});
        json!({"question": format!("How many legs in barn {at}?"), "answer": "12", "metadata": metadata})
    };
    let rows: String = (0..20).map(|at| format!("{}\n", row(at))).collect();
    fs::write(bench.path("gym.jsonl"), rows).unwrap();
    let ended = bench.run(&["init", "gym.jsonl", "--model=model"]);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);

    // Like the package's own scorers, this mock gives partial credit if the answer is in a longer text.
    fs::create_dir(bench.path("reasoning_gym")).unwrap();
    let scorer = "def get_score_answer_fn(name):\n    \
        return lambda answer, entry: (entry['answer'] in answer) * len(entry['answer']) / len(answer)";
    fs::write(bench.path("reasoning_gym/__init__.py"), scorer).unwrap();
    let utils =
        "def extract_answer(text):\n    return text.partition('<answer>')[2].partition('</')[0]";
    fs::write(bench.path("reasoning_gym/utils.py"), utils).unwrap();

    let cases = [
        ("<think>\nI count them.\n</think>\n\n12", 1.0),
        ("<think>Hm.</think><answer>12</answer>", 1.0),
        ("<think>Is it <answer>12</answer>?</think>13", 0.0),
        ("<think>Maybe 12. Wait.", 0.0),
    ];
    let line = |(text, _)| {
        format!(
            "{}\n",
            json!({"completion": text, "reference": "12", "row": row(0)})
        )
    };
    fs::write(bench.path("input.jsonl"), cases.map(line).concat()).unwrap();
    let output = tina()
        .current_dir(bench.path("."))
        .args(["reward", "gym.toml"])
        .stdin(fs::File::open(bench.path("input.jsonl")).unwrap())
        .output()
        .unwrap();
    let replies = crate::fixtures::reward::lines(&output);
    let scores = replies
        .iter()
        .map(|reply| reply["rewards"]["score"].clone());
    assert_eq!(
        Vec::from_iter(scores),
        cases.map(|(_, score)| Value::from(score))
    );
}
