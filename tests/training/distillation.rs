//! Tests on-policy distillation (`[teacher]`), with a server that computes the teacher's log-probs.

use std::fs;

use serde_json::Value;
use tina_proto::v1::StepMetrics;

use crate::fixtures::{Bench, Server};

/// Settings for a four-step run that uses only distillation.
const SHORT: [&str; 6] = [
    "--set",
    "run.steps=4",
    "--set",
    "eval.examples=0",
    "--set",
    "reward=[{kind=\"regex\", pattern=\"x\", weight=0.0}]",
];

/// Serves the model in this folder, and returns the server and its `teacher.url` setting.
fn serve(bench: &Bench, folder: &str) -> (Server, String) {
    let server = Server::start(bench, &["serve", folder]);
    let key = format!("teacher.url=\"http://{}/v1\"", server.address);
    (server, key)
}

/// Returns a test folder with a second model in `teacher`.
fn bench_with_teacher() -> Bench {
    let bench = Bench::new();
    bench.write_model([64, 48, 4, 2]);
    fs::rename(bench.path("model"), bench.path("teacher")).unwrap();
    bench.write_model([32, 48, 4, 2]);
    bench
}

#[test]
fn a_teacher_behind_a_server_gives_the_bytes_of_one_that_the_learner_loads() {
    let bench = bench_with_teacher();
    let (_server, url) = serve(&bench, "teacher");
    for (name, key) in [("loaded", "teacher.source=\"teacher\""), ("asked", &url)] {
        let run = bench.up(name, &[&SHORT[..], &["--set", key]].concat());
        run.finish().summary();
        let records = bench.steps(name);
        let learner = records[0].learner.unwrap();
        assert!(learner.teacher_kl() > 0.0 && learner.grad_norm() > 0.0);
    }
    assert!(bench.final_adapter("loaded") == bench.final_adapter("asked"));
}

/// Returns the metrics of a step whose teacher is a server with the policy itself. They can show a
/// divergence only if the two are compared at different temperatures. A run can't begin with such a teacher,
/// so it is resumed with one.
pub(super) fn step_with_itself_as_teacher(bench: &Bench, more: &[&str]) -> StepMetrics {
    bench.write_weights(8);
    bench.copy("model", "teacher");
    bench.write_weights(7);
    for (teacher, flags) in [
        ("teacher", &["--stop-after=1"][..]),
        ("runs/same@latest", &["--stop-after=2", "--resume"]),
    ] {
        let (_server, url) = serve(bench, teacher);
        let cool = ["--set", &url, "--set", "sampling.temperature=0.5"];
        let run = bench.up("same", &[&SHORT[..], &cool, more, flags].concat());
        run.finish().summary();
    }
    bench.steps("same")[1].learner.unwrap()
}

#[test]
fn a_server_s_log_probs_are_compared_at_the_same_temperature() {
    let learner = step_with_itself_as_teacher(&Bench::new(), &[]);
    assert_eq!((learner.teacher_kl(), learner.grad_norm()), (0.0, 0.0));
    assert!(learner.tokens_trained() > 0);
}

#[test]
fn a_server_with_another_vocabulary_is_refused_before_the_run() {
    let bench = bench_with_teacher();
    let file = bench.path("teacher/tokenizer.json");
    let mut tokenizer: Value = serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
    for (_, id) in tokenizer["model"]["vocab"].as_object_mut().unwrap() {
        let number = id.as_u64().unwrap();
        *id = if number > 2 {
            (100 - number).into()
        } else {
            number.into()
        };
    }
    fs::write(&file, tokenizer.to_string()).unwrap();
    let (_server, url) = serve(&bench, "teacher");
    let ended = bench
        .up("other", &[&SHORT[..], &["--set", &url]].concat())
        .finish();
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    let said = "teacher.url: the teacher has a different vocabulary";
    assert!(ended.stderr.contains(said), "{}", ended.stderr);
}

#[test]
fn a_policy_may_sample_padding_ids_that_its_teacher_lacks() {
    let bench = bench_with_teacher();
    let file = bench.path("model/config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    // Most of this vocabulary is padding, so nearly every completion has some.
    config["vocab_size"] = 256.into();
    fs::write(file, config.to_string()).unwrap();
    bench.write_weights(7);

    let common = ["--set=teacher.source=teacher", "--set=run.steps=1"];
    // A sampled padding id counts as impossible, whereas the top tokens merge it with the rest.
    for (name, loss, least_kl) in [
        ("sampled", "--set=teacher.weight=1", 1.0),
        ("top", "--set=teacher.top_k=4", 0.0),
    ] {
        let run = bench.up(name, &[&SHORT[..], &common, &[loss]].concat());
        let summary = run.finish().summary();
        let learner = bench.steps(name)[0].learner.unwrap();
        assert!(
            learner.teacher_kl() > least_kl && learner.grad_norm() > 0.0,
            "{learner:?}"
        );
        assert_eq!(summary["teacher_kl"]["last_step"], 1);
    }
}

#[test]
fn a_server_is_refused_with_constrained_decoding() {
    let bench = Bench::new();
    let (_server, url) = serve(&bench, "model");
    for constraint in [
        "--set=sampling.regex=[a-d]+",
        "--set=data.constraint_field=form",
    ] {
        let ended = bench.up("r", &["--set", &url, constraint]).finish();
        let said = "teacher.url: can't be used with constrained decoding";
        assert!(ended.stderr.contains(said), "{}", ended.stderr);
    }
}
