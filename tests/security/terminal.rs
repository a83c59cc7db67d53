//! Tests that text from a dataset or a reward can't control the terminal.

use std::{fs, process::Command};

use serde_json::json;
use tina_test_support::python_or_skip;

use crate::fixtures::{Bench, program, terminal::Terminal, with_gpus};

/// These set the window's title, write to the clipboard, and clear the screen in two ways.
const SEQUENCES: [&str; 4] = [
    "\x1b]0;title\x07",
    "\x1b]52;c;eA==\x07",
    "\x1b[3J",
    "\u{9b}3J",
];

const PRINTING_REWARD: &str = "
def compute_score(solution_str, ground_truth):
    print(ground_truth)
    return {'score': len(solution_str) % 2, 'reason': ground_truth}
";

const QUOTING_GAME: &str = "
import json, sys
for line in sys.stdin:
    episode = json.loads(line)
    print(episode['task']['answer'], file=sys.stderr, flush=True)
    print(json.dumps({'id': episode['id'], 'reward': None, 'reason': episode['task']['answer']}), flush=True)
";

#[test]
fn no_command_passes_escape_sequences_on() {
    if !python_or_skip() {
        return;
    }
    let bench = Bench::new();
    let text = SEQUENCES.concat();
    let row = |number| {
        let answer = format!("{text}{number}");
        let row = json!({"question": format!("{text}say {number}"), "answer": answer,
            "reference": answer, "completion": format!("<answer>{answer}</answer>"), &text: 1});
        format!("{row}\n")
    };
    fs::write(
        bench.path("problems.jsonl"),
        String::from_iter((0..24).map(row)),
    )
    .unwrap();
    fs::write(bench.path("reward.py"), PRINTING_REWARD).unwrap();
    fs::write(bench.path("game.py"), QUOTING_GAME).unwrap();

    let config = "run.toml --set=run.name=a --set=algorithm.prompts_per_step=2";
    let python = "--set=reward=[{kind='python',path='reward.py'}]";
    for line in [
        format!("data {config}"),
        "init problems.jsonl --model=model --question=question --answer=answer --out=new.toml"
            .to_owned(),
        format!("try {config} {python}"),
        format!("reward {config} {python}"),
        format!(
            "play {config} --episodes=1 --set=reward=[] --set=environment.command=['python3','game.py']"
        ),
        "run rollouts a".to_owned(),
    ] {
        if line.starts_with("run ") {
            let short = ["--set=run.steps=1", "--set=algorithm.prompts_per_step=2"];
            bench.up("a", &short).finish().summary();
        }
        // `tina reward` reads standard input, which would otherwise be the terminal.
        let mut command = with_gpus(Command::new("sh"));
        command
            .args(["-c", "exec \"$0\" \"$@\" < problems.jsonl"])
            .arg(program());
        command.current_dir(bench.path("")).args(line.split(' '));
        let mut terminal = Terminal::start(command);
        terminal.finish();

        let written = String::from_utf8_lossy(&terminal.written);
        assert!(written.contains("]0;title"), "{line}: {written}");
        for sequence in SEQUENCES {
            assert!(!written.contains(sequence), "{line}: {written:?}");
        }
    }
}
