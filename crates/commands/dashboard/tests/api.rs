//! Tests the dashboard's JSON API.

use std::{assert_matches, fs, time::Duration};

use serde_json::Value;
use tina_base::RoundId;
use tina_dashboard::{DashboardError, Runs, save};
use tina_metrics::Metric;
use tina_proto::v1;
use tina_run::{
    folder::{ADDRESS_FILE, CONFIG_FILE, JOURNAL_FILE},
    journal::JournalWrite,
};

use crate::fake_run::{FakeRun, mark_as_fork};

pub(crate) fn get_json(runs: &Runs, path: &str) -> Value {
    let parts: Vec<&str> = path.split('/').collect();
    let answer = runs
        .respond(&parts)
        .unwrap_or_else(|error| panic!("{path}: {error}"));
    serde_json::from_str(&answer).unwrap()
}

/// Opens a folder with a single run, and returns the API and the run's name.
pub(crate) fn runs(folder: &std::path::Path) -> (Runs, String) {
    let runs = Runs::open(folder).unwrap();
    let name = get_json(&runs, "runs")[0]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    (runs, name)
}

#[tokio::test]
async fn a_run_is_reported_with_its_metrics() {
    let run = FakeRun::begin((2, 4));
    run.evaluation(0, &[false, false, true, false]);
    for step in 1..=100 {
        run.step(step);
        if step == 50 {
            run.evaluation(50, &[true, true, true, false]);
        }
    }
    run.evaluation(100, &[true, true, false, false]);
    let folder = run.end().await;
    let (runs, name) = runs(folder.path());
    let response = get_json(&runs, &format!("run/{name}/0"));
    assert_eq!(
        (&response["state"], &response["done"], &response["best"]),
        (&"finished".into(), &100.into(), &50.into())
    );
    assert_eq!(response["steps"].as_array().unwrap().len(), 100);
    assert!((response["cost_usd"].as_f64().unwrap() - 1.0).abs() < 1e-12);
    assert_eq!(response["notes"], Value::Array(Vec::new()));
    let config = response["about"]["config"].as_array().unwrap();
    let model = config
        .iter()
        .find(|key| key["key"] == "model.source")
        .unwrap();
    assert_eq!(
        (&model["value"], &model["changed"]),
        (&"\"model.gguf\"".into(), &true.into())
    );
    // A request for the steps after step 98 omits the others. The config may have changed since.
    let later = get_json(&runs, &format!("run/{name}/98"));
    assert_eq!(later["steps"].as_array().unwrap().len(), 2);
    assert_eq!(later["about"]["config"], response["about"]["config"]);
    assert_eq!(later["about"].get("turn"), None);

    let problems = get_json(&runs, &format!("problems/{name}"));
    assert_eq!(problems["steps"], serde_json::json!([0, 50, 100]));
    assert_eq!(problems["comparisons"][0]["change"]["value"], 0.25);
    let first = &problems["problems"][0];
    assert_eq!(
        (&first["question"], &first["reference"]),
        (&"What is 0 + 5?".into(), &"5".into())
    );
    assert_eq!(first["right"], serde_json::json!([0.0, 1.0, 1.0]));
}

#[tokio::test]
async fn completions_are_returned_with_their_parsed_answers_and_tokens() {
    let run = FakeRun::begin((2, 3));
    run.step(1);
    run.write(JournalWrite::LogprobMismatch(vec![v1::LogprobsApart {
        group_id: RoundId::train(1).group(1).to_wire(),
        sample_index: 2,
        thousandths: [-250i16, 2].map(i16::to_le_bytes).concat(),
    }]));
    run.flush().await;
    let (runs, name) = runs(run.folder.path());
    let groups = get_json(&runs, &format!("batch/{name}/train/1"));
    assert_eq!(groups.as_array().unwrap().len(), 2);
    let group = &groups[1];
    assert_eq!(
        (&group["reference"], &group["question"]),
        (&"6".into(), &"What is 1 + 5?".into())
    );
    let sample = &group["samples"][2];
    assert_eq!(
        (&sample["answer"], &sample["why"]),
        (&"9".into(), &"not equal".into())
    );
    assert_eq!(
        sample["rewards"],
        serde_json::json!({"numeric": 0.0, "format": null})
    );
    let tokens = get_json(&runs, &format!("tokens/{name}/train/1/1"));
    let texts = tokens[2]["texts"].as_array().unwrap();
    let text: String = texts.iter().map(|text| text.as_str().unwrap()).collect();
    assert_eq!(text, sample["text"]);
    assert_eq!(tokens[2]["logprobs"].as_array().unwrap().len(), texts.len());
    assert_eq!(tokens[2]["versions"], serde_json::json!([[0, 0]]));
    let apart = [1, 2].map(|sample| tokens[sample]["apart"].to_string());
    assert_eq!(apart, ["[]", "[-0.25,0.002]"]);
    assert_eq!(
        get_json(&runs, &format!("batch/{name}/train/2")),
        serde_json::json!([])
    );
}

/// The context and the model's response for each turn of a fake episode.
pub(crate) const LOOKED_UP: [(&str, &str); 2] = [
    (
        "<|user|>Find things.<|end|><|user|>What colour is the door?<|end|><|assistant|>",
        "<tool_call>{\"name\": \"find\", \"arguments\": {}}</tool_call><|end|>",
    ),
    (
        "<|tool|>door: <b>blue</b><|end|><|assistant|>",
        "blue<|end|>",
    ),
];

#[tokio::test]
async fn an_episode_comes_as_its_conversations() {
    let run = FakeRun::begin_environment((1, 2));
    let again = [("<|user|>Sure?<|end|><|assistant|>", "yes")];
    run.episode(1, 0, &[&LOOKED_UP, &again]);
    run.flush().await;
    let (runs, name) = runs(run.folder.path());
    let group = &get_json(&runs, &format!("batch/{name}/train/1"))[0];
    assert_eq!(group["prompt"], "thing: door\ncolours: [\"blue\",\"red\"]");
    let sample = &group["samples"][0];
    assert_eq!(
        sample["rewards"],
        serde_json::json!({"environment": 0.5, "guesses": 2.0})
    );
    let episode = &sample["episode"];
    assert_eq!(episode["reason"], "the door is <i>blue</i>");
    let [first, second] = [0, 1].map(|at| &episode["conversations"][at]);
    let said = LOOKED_UP[0].1.trim_end_matches("<|end|>");
    assert_eq!(
        *first,
        serde_json::json!([
            {
                "read": [
                    {"role": "user", "text": "Find things."},
                    {"role": "user", "text": "What colour is the door?"},
                ],
                "said": said, "calls": ["find"], "tokens": said.len() + 1,
            },
            {"read": [{"role": "tool", "text": "door: <b>blue</b>"}], "said": "blue", "calls": [], "tokens": 5},
        ])
    );
    assert_eq!(second[0]["said"], "yes");
    let tokens = &get_json(&runs, &format!("tokens/{name}/train/1/0"))[0];
    assert_eq!(tokens["texts"].as_array().unwrap().len(), said.len() + 9);
}

#[tokio::test]
async fn notes_on_episodes_name_the_keys_of_their_environment() {
    let mut notes = String::new();
    // A run gets one cause for its lack of a signal, so each needs a run.
    for truncated_share in [0.0, 1.0] {
        let run = FakeRun::begin_environment((1, 4));
        for step in 1..=4 {
            run.record(step, |record| {
                record.metrics.set(Metric::GroupsWithoutSignal, 1.0);
                record.metrics.set(Metric::GroupsAllWrong, Some(1.0));
                record.metrics.set(Metric::Accuracy, Some(0.0));
                record.metrics.set(Metric::TruncatedShare, truncated_share);
                record.rewards[0].not_judged = 2;
            });
        }
        run.flush().await;
        let (runs, name) = runs(run.folder.path());
        notes += &get_json(&runs, &format!("run/{name}/0"))["notes"].to_string();
    }
    for words in [
        "all their episodes got the same reward",
        "environment.max_calls",
        "logs/environment.log",
    ] {
        assert!(notes.contains(words), "{words}: {notes}");
    }
    assert!(
        !notes.contains("sampling.max_tokens") && !notes.contains("gold"),
        "{notes}"
    );
}

#[tokio::test]
async fn a_run_is_watched_while_it_goes_on_and_is_not_disturbed() {
    let run = FakeRun::begin((1, 2));
    run.flush().await;
    let (runs, name) = runs(run.folder.path());
    let begun = get_json(&runs, &format!("run/{name}/0"));
    assert_eq!(
        (&begun["state"], &begun["done"]),
        (&"running".into(), &0.into())
    );
    for step in 1..=3 {
        run.step(step);
        run.flush().await;
        assert_eq!(get_json(&runs, &format!("run/{name}/0"))["done"], step);
    }
}

#[tokio::test]
async fn a_killed_run_is_known_by_its_silence_however_often_it_is_looked_at() {
    let run = FakeRun::begin((1, 1));
    run.step(1);
    let folder = run.end().await;
    fs::write(folder.path().join(ADDRESS_FILE), "127.0.0.1:1\n").unwrap();
    let journal = fs::File::options()
        .append(true)
        .open(folder.path().join(JOURNAL_FILE))
        .unwrap();
    let before = journal.metadata().unwrap().modified().unwrap() - Duration::from_secs(3600);
    journal.set_modified(before).unwrap();
    let (runs, name) = runs(folder.path());
    for _ in 0..2 {
        let response = get_json(&runs, &format!("run/{name}/0"));
        assert_eq!(response["state"], "killed");
        assert!(
            response["notes"][0]
                .as_str()
                .unwrap()
                .starts_with("The run was killed")
        );
    }
}

#[tokio::test]
async fn non_finite_metrics_and_a_missing_config_are_reported_as_null() {
    let run = FakeRun::begin((1, 2));
    run.record(1, |record| {
        record.metrics.set(Metric::RewardMean, f64::NAN);
        record.metrics.set(Metric::GradNorm, f64::INFINITY);
    });
    let folder = run.end().await;
    fs::remove_file(folder.path().join(CONFIG_FILE)).unwrap();
    let (runs, name) = runs(folder.path());
    let response = get_json(&runs, &format!("run/{name}/0"));
    assert!(response["steps"][0]["reward_mean"].is_null() && response["planned"].is_null());
    assert!(response["steps"][0]["learner"]["grad_norm"].is_null());
    assert!(
        response["notes"]
            .to_string()
            .contains("config.toml is missing"),
        "{}",
        response["notes"]
    );
}

#[tokio::test]
async fn run_warnings_and_the_bottleneck_are_reported_as_sentences() {
    let run = FakeRun::begin((1, 4));
    for step in 1..=25 {
        run.record(step, |record| {
            record.metrics.set(Metric::GroupsWithoutSignal, 0.87);
            record.metrics.set(Metric::TruncatedShare, 0.5);
            record.rewards[1].not_judged = 4;
            record.metrics.set(Metric::Skipped, f64::from(step == 22));
            record.phases = Some(v1::PhaseTimes {
                sample: 9.0,
                train: 1.0,
                ..Default::default()
            });
        });
    }
    let folder = run.end().await;
    let (runs, name) = runs(folder.path());
    let response = get_json(&runs, &format!("run/{name}/0"));
    let notes: Vec<&str> = response["notes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|note| note.as_str().unwrap())
        .collect();
    let words = [
        "Step 25 of 100 is saved",
        "1 of the last 20 steps left the policy unchanged",
        "100 % of completions could not be scored",
        "87 % of groups had no learning signal in the last 6 steps",
    ];
    assert_eq!(notes.len(), words.len(), "{notes:#?}");
    for (note, words) in notes.iter().zip(words) {
        assert!(note.contains(words), "{note}");
    }
    assert!(notes[0].contains("a worker is <gone>"), "{}", notes[0]);
    let bottleneck = response["bottleneck"].as_str().unwrap();
    assert!(
        bottleneck.starts_with("Sampling takes 90 %"),
        "{bottleneck}"
    );
}

#[tokio::test]
async fn mode_collapse_is_reported_with_per_label_accuracy() {
    let run = FakeRun::begin((8, 4));
    let label = |label: &str, correct| v1::LabelRecord {
        label: label.to_owned(),
        completions: 9,
        correct,
    };
    run.write(JournalWrite::Eval(
        Box::new(v1::EvalRecord {
            labels: vec![label("Billing", 9), label("Sales", 0)],
            ..Default::default()
        }),
        Default::default(),
    ));
    // The first step is an SFT step, which has no rewards or workers.
    run.record(1, |record| {
        (record.rewards, record.workers) = (Vec::new(), Vec::new());
    });
    run.record(2, |record| {
        record.common_answer = Some(v1::CommonAnswer {
            answer: "Billing".to_owned(),
            share: 1.0,
            right: 0.5,
            prompts: 8,
            others: Vec::new(),
        });
    });
    run.flush().await;
    let (runs, name) = runs(run.folder.path());
    let response = get_json(&runs, &format!("run/{name}/0"));
    assert_eq!(response["labels"], "Billing 9 of 9, Sales 0 of 9");
    let notes = response["notes"].as_array().unwrap();
    assert_eq!(notes.len(), 1, "{notes:?}");
    assert!(
        notes[0]
            .as_str()
            .unwrap()
            .starts_with("100 % of all completions say \"Billing\"")
    );
}

#[tokio::test]
async fn a_saved_dashboard_embeds_its_data_and_no_local_paths() {
    let run = FakeRun::begin((2, 2));
    run.evaluation(0, &[true, false]);
    (1..=20).for_each(|step| run.step(step));
    let folder = run.end().await;
    let page = save(folder.path()).unwrap();
    let (_, json) = page.split_once("id=\"saved\">").unwrap();
    let (json, _) = json.split_once("</script>").unwrap();
    assert!(!json.contains('<') && !json.contains("/home/me"));
    let answers: Value = serde_json::from_str(json).unwrap();
    let kept: Vec<&str> = answers
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    let has = |end: &str| kept.iter().any(|path| path.ends_with(end));
    for path in [
        "runs",
        "/0",
        "/eval/0",
        "/train/20",
        "/train/1",
        "/train/20/1",
    ] {
        assert!(has(path), "{path}: {kept:?}");
    }
}

#[test]
fn missing_and_damaged_runs_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let error = Runs::open(folder.path()).unwrap_err().to_string();
    assert!(error.contains("no run found"), "{error}");
    assert_matches!(save(folder.path()), Err(DashboardError::NoRun(_)));
    fs::write(
        folder.path().join(JOURNAL_FILE),
        "no database, and long enough to say so",
    )
    .unwrap();
    let runs = Runs::open(folder.path()).unwrap();
    let listed = get_json(&runs, "runs");
    assert!(
        listed[0]["error"].as_str().unwrap().contains("damaged"),
        "{listed}"
    );
    // Reading the run created no files.
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    for path in [
        &["run"][..],
        &["run", "..", "0"],
        &["log", "x", "../config.toml", "0"],
        &[""],
    ] {
        assert_matches!(
            runs.respond(path),
            Err(DashboardError::Unknown(_)),
            "{path:?}"
        );
    }
}

#[tokio::test]
async fn a_fork_is_reported_without_the_user_s_folders() {
    let run = FakeRun::begin((2, 2));
    run.step(1);
    let folder = run.end().await;
    let change = r#"data.source: was "/home/me/a.jsonl", is "/home/me/b.jsonl""#;
    mark_as_fork(folder.path(), "first", 1, change);

    let (runs, name) = runs(folder.path());
    let fork = &get_json(&runs, &format!("run/{name}/0"))["about"]["forks"][0];
    assert_eq!(fork["parent"], "first");
    let shown = r#"data.source: was "a.jsonl", is "b.jsonl""#;
    assert_eq!(fork["changes"][0], shown);
}

#[tokio::test]
async fn an_open_dashboard_learns_of_a_change() {
    let run = FakeRun::begin((2, 2));
    run.step(1);
    let folder = run.end().await;
    crate::fake_run::mark_as_edited(folder.path(), 1);

    let (runs, name) = runs(folder.path());
    let change = &get_json(&runs, &format!("run/{name}/1"))["changes"][0];
    assert_eq!(change["step"], 1);
    assert_eq!(change["changes"][0], "<b>.py (reward.0.path): changed");
}
