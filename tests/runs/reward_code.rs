//! Tests that whatever reuses a score notices an edit to the code, the settings or the rows behind it.
//! `lifecycle/one_change.py` tries each input with each event.

use std::fs;

use serde_json::{Value, json};
use tina_run::{journal::JournalReader, messages::warnings};

use crate::fixtures::{Bench, Ended, Up, judge::Judge, tina};

const SMALL: &str = "--set run.steps=4 --set algorithm.prompts_per_step=2 --set eval.every=1 \
    --set algorithm.completions_per_prompt=4 --set sampling.max_tokens=4 --set cluster.dashboard_port=0";
const PYTHON: &str = "--set reward=[{kind='python',path='reward.py',per='completion',slots=1}]";
const EXTERNAL: &str = "--set reward=[{kind='external',command=['python3','reward.py'],slots=1}]";

/// After step 2 it waits while the file `hold` exists, and exits if it finds the file `crash` there.
const REWARD: &str = r#"
import json, os, sys, time

def score(text, steps_done):
    import grading
    while steps_done == 2 and os.path.exists("hold"):
        open("held", "w").close()
        if os.path.exists("crash"):
            os.remove("crash")
            os._exit(1)
        time.sleep(0.01)
    return grading.score(text)

def compute_score(completions, trainer_state, **columns):
    return [score(text, trainer_state.global_step) for text in completions]

if __name__ == "__main__":
    for line in sys.stdin:
        request = json.loads(line)
        reward = score(request["completion"], request["step"] - 1 + request["evaluation"])
        print(json.dumps({"id": request["id"], "reward": reward}), flush=True)
"#;

fn bench() -> Bench {
    let bench = Bench::new();
    write(&bench, "reward.py", REWARD);
    write_grading(&bench, "100 + sum(text.encode()) % 2");
    bench
}

fn write(bench: &Bench, name: &str, text: &str) {
    fs::write(bench.path(name), text).unwrap();
}

fn write_grading(bench: &Bench, score: &str) {
    write(
        bench,
        "grading.py",
        &format!("def score(text):\n    return {score}\n"),
    );
}

fn up(bench: &Bench, name: &str, options: &str) -> Up {
    let words = SMALL.split_whitespace().chain(options.split_whitespace());
    bench.up(name, &Vec::from_iter(words))
}

fn held(bench: &Bench, options: &str) -> Up {
    write(bench, "hold", "");
    let mut run = up(bench, "r", options);
    run.wait("the reward's hold", |_| bench.path("held").exists());
    run
}

fn finish(bench: &Bench, run: Up) -> Ended {
    fs::remove_file(bench.path("hold")).unwrap();
    let ended = run.finish();
    assert_eq!(ended.summary()["steps"], 4);
    ended
}

fn crash(bench: &Bench, run: &mut Up) {
    write(bench, "crash", "");
    run.wait("the crash", |_| !bench.path("crash").exists());
}

fn reload(bench: &Bench) -> Ended {
    bench.run(&["control", "reload", "runs/r"])
}

fn journal(bench: &Bench, name: &str) -> JournalReader {
    let path = bench.path(&format!("runs/{name}/run.db"));
    JournalReader::open(&path).unwrap().unwrap()
}

fn counted_evaluations(bench: &Bench) -> Vec<u64> {
    let mut evals = journal(bench, "r").evals().unwrap();
    evals.retain(|eval| !eval.superseded);
    evals.iter().map(|eval| eval.step).collect()
}

/// A reward's hundreds tell the version of `grading.py`.
fn versions(bench: &Bench) -> Vec<u64> {
    let mut versions = Vec::new();
    for step in 1..=4 {
        let batch = journal(bench, "r").batch(tina_base::RoundId::train(step));
        let mut own = Vec::from_iter(batch.unwrap().iter().map(|one| one.reward as u64 / 100));
        own.dedup();
        versions.extend(own);
    }
    versions
}

fn rescore(bench: &Bench) -> Value {
    bench.run(&["run", "rescore", "r", "--json"]).summary()
}

#[test]
fn a_reloaded_module_ends_the_comparison_with_earlier_steps_and_evaluations() {
    let bench = bench();
    let run = held(&bench, PYTHON);
    write_grading(&bench, "sum(text.encode()) % 2");
    let answer = reload(&bench).stdout;
    assert!(
        answer.ends_with("after step 2: grading.py (reward.0.path)\n"),
        "{answer}"
    );
    finish(&bench, run);

    assert_eq!(versions(&bench), [1, 1, 0, 0]);
    assert_eq!(counted_evaluations(&bench), [2, 3, 4]);
    assert!(bench.steps("r")[1].precedes_change);
}

#[test]
fn a_restarted_process_imports_the_runs_copy_of_an_edited_module() {
    let bench = bench();
    let mut run = held(&bench, PYTHON);
    write_grading(&bench, "200");
    crash(&bench, &mut run);
    finish(&bench, run);

    assert_eq!(versions(&bench), [1; 4]);
    let warnings = warnings(&bench.path("runs/r")).join("\n");
    assert!(
        warnings.contains("grading.py (reward.0.path) has changed"),
        "{warnings}"
    );
}

#[test]
fn a_command_with_edited_code_is_restarted_only_by_a_reload() {
    let bench = bench();
    let mut run = held(&bench, EXTERNAL);
    write_grading(&bench, "200");
    crash(&bench, &mut run);
    run.wait("the warning", |_| {
        let log = fs::read_to_string(bench.path("runs/r/logs/coordinator.log")).unwrap();
        log.contains("no new process is started, because grading.py (reward.0.command)")
    });
    assert_eq!(reload(&bench).status, Some(0));
    finish(&bench, run);
    assert_eq!(versions(&bench), [1, 1, 2, 2]);
}

#[test]
fn a_reload_refuses_an_edited_weight_and_keeps_the_baseline_of_an_unedited_function() {
    let bench = bench();
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let write_config = |more: &str| {
        let rewards = format!(
            "kind = 'python'\nname = 'grade'\npath = 'reward.py'\n\
             [[reward]]\nkind = 'python'\nname = 'brevity'\npath = 'reward.py'\nfunction = 'brevity'\n{more}"
        );
        let text = config.replace("kind = \"regex\"\npattern = \"[a-d]\"", &rewards);
        write(&bench, "run.toml", &text);
    };
    let write_brevity = |value: &str| {
        let code = format!("{REWARD}\ndef brevity(solution_str):\n    return {value}\n");
        write(&bench, "reward.py", &code);
    };
    write_config("weight = 2.0");
    write_brevity("0");
    // Evaluations would otherwise measure the sum of both functions.
    let run = held(&bench, "--set eval.reward=grade");

    write_brevity("-len(solution_str)");
    for (line, change) in [("weight = 3.0", "was 2.0, is 3.0"), ("", "was 2.0, is 1.0")] {
        write_config(line);
        let refusal = reload(&bench).stderr;
        assert!(
            refusal.contains(&format!("reward.1.weight: {change}")),
            "{refusal}"
        );
    }
    write_config("weight = 2.0");
    let answer = reload(&bench).stdout;
    assert!(
        answer.ends_with("after step 2: reward.py (reward.1.path)\n"),
        "{answer}"
    );
    finish(&bench, run);
    assert_eq!(counted_evaluations(&bench), [0, 1, 2, 3, 4]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_an_edited_module_gets_new_pass_rates_in_a_new_run_and_in_a_fork() {
    let bench = bench();
    let examples = |name: &str, more: &str| {
        let options = format!("{PYTHON} --set data.pass_rate=[0.5,1.0] {more}");
        up(&bench, name, &options).finish().summary();
        bench.consumed(name)
    };
    let measurements = || fs::read_dir(bench.path("runs/pass-rates")).unwrap().count();
    write_grading(&bench, "sum(text.encode()) % 2");
    examples("r", "--stop-after 1");
    examples("same", "--from r --stop-after 2");
    assert_eq!(measurements(), 1);

    write_grading(&bench, "1 - sum(text.encode()) % 2");
    examples("new", "--stop-after 1");
    assert_eq!(measurements(), 2);
    examples("fork", "--from r --stop-after 2");
    assert_eq!(measurements(), 3);
}

#[test]
fn commands_in_another_project_use_the_runs_own_programs() {
    let bench = bench();
    write(
        &bench,
        "grading.py",
        "def score(text):\n    return int(open('value').read())\n",
    );
    write(&bench, "value", "7");
    up(&bench, "r", &format!("{PYTHON} --stop-after 2"))
        .finish()
        .summary();
    fs::create_dir(bench.path("other")).unwrap();
    for name in ["reward.py", "fixed.py"] {
        let code = "def compute_score(solution_str):\n    return 1.5\n";
        write(&bench, &format!("other/{name}"), code);
    }
    let in_other = |line: &str| {
        let mut command = tina();
        command
            .current_dir(bench.path("other"))
            .args(line.split(' '))
            .arg("--json");
        Ended::wait_for(&mut command).summary()
    };
    let mean = |report: &Value| report["adapters"][0]["suites"][0]["mean_reward"]["value"].clone();

    assert_eq!(mean(&in_other("eval ../runs/r --adapter base")), 7.0);
    assert_eq!(
        in_other("run rescore ../runs/r")["first_affected_step"],
        Value::Null
    );
    for name in ["reward.py", "fixed.py"] {
        let given = in_other(&format!("run rescore ../runs/r --set reward.0.path={name}"));
        assert_eq!(given["steps"][0]["reward_after"], 1.5, "{name}");
    }
    in_other("up ../runs/r/config.toml --resume");
    assert_eq!(counted_evaluations(&bench), [0, 1, 2, 3, 4]);

    in_other("eval ../runs/r --adapter base");
    write_grading(&bench, "3");
    let edited = in_other("eval ../runs/r --adapter base");
    assert_eq!(mean(&edited), 3.0);
    let caveats = edited["caveats"].to_string();
    assert!(
        caveats.contains("grading.py (reward.0.path) differs"),
        "{caveats}"
    );
}

#[test]
fn rescoring_asks_a_judge_again_only_about_a_corrected_reference_answer() {
    let bench = Bench::new();
    let judge = Judge::start(|question| {
        let verdict = if question.contains("corrected") {
            "no"
        } else {
            "yes"
        };
        (200, format!("Verdict: {verdict}"))
    });
    let reward = format!(
        "{{kind='judge',url='{}',model='m',criteria=['agrees']}}",
        judge.url
    );
    up(&bench, "r", &format!("--set reward=[{reward}]"))
        .finish()
        .summary();

    let prompts = journal(&bench, "r").prompts(tina_base::RoundId::train(3));
    let reference = json!(prompts.unwrap()[0].reference).to_string();
    let rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    write(
        &bench,
        "problems.jsonl",
        &rows.replace(&reference, "\"corrected\""),
    );
    let asked = judge.asked().len();

    assert_eq!(rescore(&bench)["first_affected_step"], 3);
    let questions = &judge.asked()[asked..];
    assert!(
        questions.iter().all(|one| one.contains("corrected")),
        "{questions:?}"
    );
}

#[test]
fn rescoring_finds_the_first_step_that_an_edited_advantage_function_changes() {
    let bench = bench();
    let code = "import shaping\ndef compute_advantages(groups, step):\n    \
                return [[shaping.sign(step) * one for one in group['rewards']] for group in groups]\n";
    write(&bench, "advantage.py", code);
    write(&bench, "shaping.py", "sign = lambda step: 1");
    let options = format!("{PYTHON} --set algorithm.advantage_path=advantage.py");
    up(&bench, "r", &options).finish().summary();

    write(&bench, "shaping.py", "sign = lambda step: +1");
    assert_eq!(rescore(&bench)["first_affected_step"], Value::Null);
    write(
        &bench,
        "shaping.py",
        "sign = lambda step: 1 if step < 3 else -1",
    );
    let report = rescore(&bench);
    assert_eq!(report["first_affected_step"], 3);
    assert_eq!(report["steps"][2]["changed_signs"], 8);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_student_keeps_the_teacher_that_latest_was_at_its_start() {
    let bench = bench();
    let teach = |more: &str| {
        let options = format!("--set run.keep_last=1 --set eval.examples=0 {more}");
        up(&bench, "teacher", &options).finish().summary();
    };
    teach("--stop-after 1");
    let student = format!("{PYTHON} --set teacher.adapter=runs/teacher@latest");
    up(&bench, "undisturbed", &student).finish().summary();
    fs::create_dir(bench.path("store")).unwrap();
    let stored = format!(
        "{student} --set run.store={}",
        bench.path("store").display()
    );
    up(&bench, "resumed", &format!("{stored} --stop-after 2"))
        .finish()
        .summary();

    let run = held(&bench, &student);
    teach("--resume");
    run.kill("learner");
    finish(&bench, run);
    fs::remove_dir_all(bench.path("runs/resumed")).unwrap();
    up(&bench, "resumed", &format!("{stored} --resume"))
        .finish()
        .summary();
    up(&bench, "later", &student).finish().summary();

    let expected = bench.final_adapter("undisturbed");
    let is_same = ["r", "resumed", "later"].map(|name| bench.final_adapter(name) == expected);
    assert_eq!(is_same, [true, true, false]);
}

#[test]
fn a_corrected_data_file_ends_the_comparison_with_earlier_evaluations() {
    let bench = bench();
    let grading = "import json\nRULES = json.load(open('rules.json'))\n\
                   def score(text):\n    return RULES['base'] + sum(text.encode()) % 2\n";
    write(&bench, "grading.py", grading);
    write(&bench, "rules.json", r#"{"base": 200}"#);
    let first = up(&bench, "r", &format!("{PYTHON} --stop-after 2"));
    first.finish().summary();

    write(&bench, "rules.json", r#"{"base": 100}"#);
    let resumed = up(&bench, "r", &format!("{PYTHON} --resume"));
    resumed.finish().summary();
    assert_eq!(versions(&bench), [2, 2, 1, 1]);
    assert_eq!(counted_evaluations(&bench), [2, 3, 4]);
    let best = fs::read_link(bench.path("runs/r/adapters/best")).unwrap();
    assert!(best.to_str().unwrap() >= "000002", "{best:?}");
    let said = format!("{:?}", warnings(&bench.path("runs/r")));
    assert!(
        said.contains("rules.json (reward.0.path) has changed"),
        "{said}"
    );
}

#[test]
fn a_resume_rebuilds_the_reference_model_that_a_fork_has_lost_while_it_waited() {
    let bench = bench();
    let options = format!("{PYTHON} --set sft.steps=1 --set sampling.max_tokens=16");
    let parent = up(&bench, "parent", &format!("{options} --stop-after 2"));
    parent.finish().summary();
    let run = held(
        &bench,
        &format!("{options} --from parent@2 --set algorithm.kl_beta=0.5"),
    );
    fs::remove_dir_all(bench.path("runs/r/checkpoints")).unwrap();
    fs::remove_file(bench.path("hold")).unwrap();

    let failure = run.finish().stderr;
    assert!(failure.contains("--resume rebuilds it"), "{failure}");
    let resumed = up(&bench, "r", &format!("{options} --resume"));
    assert_eq!(resumed.finish().summary()["steps"], 4);
}
