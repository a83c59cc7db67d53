//! Computes the metrics of steps again from the journal's completions, by the definitions in
//! docs/metrics.md, and compares the log, the status, a tracker and the dashboard's data with them.

use std::{collections::BTreeMap, fs};

use serde_json::Value;
use tina_net::client::{ClientOptions, connect, status_client};
use tina_proto::v1::{self, SpanKind, StatusRequest, StepRecord, WatchStatusRequest};

use crate::fixtures::{Bench, tina};

const STEPS: usize = 10;
const STAND_IN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/runs/trackers");

/// These views have a step's completions and groups. The model's stop token is 2. With two prompts a step,
/// a group is replaced by the one two numbers later.
const VIEWS: &str = "
    WITH c AS (SELECT group_id, reward, correct, tokens, length(tokens) / 4 AS length,
                      substr(tokens, -4) != x'02000000' AS truncated
               FROM completions
               WHERE group_id IN (SELECT group_id FROM prompts WHERE purpose = 'train' AND step = ?1)),
         g AS (SELECT group_id, avg(reward) AS reward, min(reward) = max(reward) AS is_flat,
                      avg(correct) AS pass_rate, count(DISTINCT tokens) AS texts, sum(length) AS length
               FROM c GROUP BY group_id),
         batch AS (SELECT * FROM g WHERE group_id + 2 NOT IN (SELECT group_id FROM g))";

const DEFINITIONS: [(&str, &str); 14] = [
    ("reward_mean", "avg(reward) FROM c"),
    ("reward_min", "min(reward) FROM c"),
    ("reward_max", "max(reward) FROM c"),
    ("accuracy", "avg(correct) FROM c"),
    (
        "accuracy_untruncated",
        "avg(correct) FROM c WHERE NOT truncated",
    ),
    ("groups_all_correct", "avg(pass_rate = 1) FROM g"),
    ("groups_all_wrong", "avg(pass_rate = 0) FROM g"),
    ("groups_identical", "avg(texts = 1) FROM g"),
    ("groups_without_signal", "avg(is_flat) FROM batch"),
    ("groups_resampled", "count(*) - 2 FROM g"),
    ("completion_tokens_mean", "avg(length) FROM c"),
    ("completion_tokens_max", "max(length) FROM c"),
    ("truncated_share", "avg(truncated) FROM c"),
    ("tokens_sampled", "sum(length) FROM c"),
];

/// The metrics of a step's line, each with its name in trackers and the words around its number in the log.
const IN_THE_LOG: [(&str, &str, &str); 8] = [
    ("reward_mean", "reward", "reward #"),
    ("reward_std", "reward_std", "± #"),
    (
        "groups_without_signal",
        "frac_reward_zero_std",
        "signal # %",
    ),
    (
        "completion_tokens_mean",
        "completions/mean_length",
        "length #",
    ),
    (
        "truncated_share",
        "completions/clipped_ratio",
        "truncated # %",
    ),
    ("tokens_per_second", "tokens_per_second", "# tok/s"),
    ("learner.entropy", "entropy", "entropy #"),
    ("learner.kl", "kl", "KL #"),
];

type Metrics = BTreeMap<&'static str, Option<f64>>;

fn recompute(journal: &rusqlite::Connection, record: &StepRecord, settings: &str) -> Metrics {
    let select = |what: &str| -> Option<f64> {
        let query = format!("{VIEWS} SELECT {what}");
        journal
            .query_row(&query, [record.step as i64], |row| row.get(0))
            .unwrap()
    };
    let mut metrics = Metrics::from(DEFINITIONS.map(|(name, query)| (name, select(query))));
    let variance = select("avg(reward * reward) - avg(reward) * avg(reward) FROM c");
    metrics.insert("reward_std", variance.map(f64::sqrt));
    let rate = metrics["tokens_sampled"].map(|tokens| tokens / record.seconds_sample_own());
    metrics.insert("tokens_per_second", rate);
    let batch_mean = settings
        .contains("max_resamples")
        .then(|| select("avg(reward) FROM batch"));
    metrics.insert("batch_reward_mean", batch_mean.flatten());

    // The journal has no distributions, but it shows whether the learner had anything to measure.
    let learner = record.learner.unwrap();
    let has_kl = settings.contains("kl_beta");
    let trained = select(&format!(
        "total(length) FROM batch WHERE {has_kl} OR NOT is_flat"
    ));
    let is_trained = trained > Some(0.0);
    assert_eq!(learner.entropy > Some(0.0), is_trained);
    metrics.insert("learner.tokens_trained", trained);
    metrics.insert("learner.entropy", learner.entropy);
    metrics.insert(
        "learner.ratio_mean",
        is_trained.then_some(learner.ratio_mean()),
    );
    metrics.insert("learner.kl", has_kl.then_some(learner.kl()));
    metrics.insert("learner.teacher_kl", None);
    let saving = learner.seconds_checkpoint.filter(|seconds| *seconds > 0.0);
    metrics.insert("learner.seconds_checkpoint", saving);
    metrics
}

fn from_json(step: &Value, name: &str) -> Option<f64> {
    step.pointer(&format!("/{}", name.replace('.', "/")))
        .unwrap()
        .as_f64()
}

fn assert_in_line(line: &str, pattern: &str, value: Option<f64>) {
    let Some(value) = value else {
        return assert!(
            !line.contains(&pattern.replace('#', "")),
            "{pattern}: {line}"
        );
    };
    let value = if pattern.ends_with('%') {
        100.0 * value
    } else {
        value
    };
    let is_shown = |decimals: usize| {
        line.contains(&(pattern.replace('#', &format!("{value:.decimals$}")) + " "))
    };
    let is_left_out = pattern.starts_with("truncated") && value == 0.0;
    assert!(
        (0..=4).any(is_shown) || is_left_out,
        "{pattern} = {value}: {line}"
    );
}

/// Trains a run that logs to a stand-in for W&B, and returns its output and the logged steps.
fn train(bench: &Bench, settings: &str) -> (String, Vec<Value>) {
    fs::create_dir(bench.path("server")).unwrap();
    let settings = format!(
        "run.name=a run.steps={STEPS} run.trackers=['wandb'] eval.examples=0 learner.lr=1e-4 cluster.dashboard_port=0 \
         learner.checkpoint_every=4 algorithm.prompts_per_step=2 algorithm.completions_per_prompt=2 {settings}"
    );
    let mut command = tina();
    command.current_dir(bench.path("")).args(["up", "run.toml"]);
    command.args(
        settings
            .split_whitespace()
            .flat_map(|setting| ["--set", setting]),
    );
    command
        .env("STAND_IN", bench.path("server"))
        .env("PYTHONPATH", STAND_IN);
    command
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env_remove("WANDB_MODE");
    let ended = Bench::launch(command, bench.path("runs/a")).finish();
    ended.summary();

    let file = fs::read_dir(bench.path("server")).unwrap().next().unwrap();
    let calls = fs::read_to_string(file.unwrap().path()).unwrap();
    let rows = calls
        .lines()
        .map(|call| serde_json::from_str::<Value>(call).unwrap()["log"].take());
    (ended.stdout, rows.filter(Value::is_object).collect())
}

/// Returns the metrics of each step, after comparing all that shows them.
fn compare_everywhere(settings: &str) -> Vec<Metrics> {
    let bench = Bench::new();
    let (log, tracked) = train(&bench, settings);
    let status = bench.run(&["status", "runs/a", "--json"]).summary();
    let dashboard = bench.run(&["run", "report", "runs/a", "--json"]).summary();
    let lines = Vec::from_iter(log.lines().filter(|line| line.starts_with("step ")));
    let journal = rusqlite::Connection::open(bench.path("runs/a/run.db")).unwrap();
    let records = bench.steps("a");
    assert_eq!([records.len(), lines.len(), tracked.len()], [STEPS; 3]);

    let mut all = Vec::new();
    for (index, record) in records.iter().enumerate() {
        let measured = tina_metrics::StepRecord::from(record.clone()).metrics;
        assert_eq!(measured.check(), Ok(()));

        let metrics = recompute(&journal, record, settings);
        for (&name, &expected) in &metrics {
            let mut tag = format!("train/{}", name.replace('.', "/"));
            if let Some((_, own_tag, pattern)) = IN_THE_LOG.iter().find(|one| one.0 == name) {
                tag = format!("train/{own_tag}");
                assert_in_line(lines[index], pattern, expected);
            }
            for (place, found) in [
                ("status", from_json(&status["tail"][index], name)),
                ("dashboard", from_json(&dashboard["steps"][index], name)),
                (
                    "tracker",
                    tracked[index]
                        .get(&tag)
                        .map(|value| value.as_f64().unwrap()),
                ),
            ] {
                let is_close = found
                    .zip(expected)
                    .is_some_and(|(a, b)| (a - b).abs() < 1e-6);
                assert!(
                    is_close || found == expected,
                    "step {}, {name} in the {place}: {found:?}, not {expected:?}",
                    record.step
                );
            }
        }
        all.push(metrics);
    }

    assert_time_is_counted_once(&records);
    let saves = all
        .iter()
        .filter_map(|step| step["learner.seconds_checkpoint"]);
    assert!(
        (1..=3).contains(&saves.count()),
        "only steps 0, 4 and 8 can have been saved"
    );
    all
}

/// The steps' sampling times must add up to the time in which the only worker had samples.
fn assert_time_is_counted_once(records: &[StepRecord]) {
    let spans = records
        .iter()
        .flat_map(|record| &record.timeline.as_ref().unwrap().spans);
    let busy: f64 = spans
        .filter(|span| span.kind() == SpanKind::Sample)
        .map(|span| span.end - span.start)
        .sum();
    let own: f64 = records
        .iter()
        .map(|record| record.seconds_sample_own())
        .sum();
    assert!((own - busy).abs() < 1e-4, "{own} s of {busy} s");
}

#[test]
fn synchronous_metrics_follow_their_definitions() {
    let steps = compare_everywhere("");
    let with_entropy = steps.iter().filter_map(|step| step["learner.entropy"]);
    assert!(
        (1..STEPS).contains(&with_entropy.count()),
        "some steps must lack a signal"
    );
}

#[test]
fn pipelined_metrics_follow_their_definitions() {
    compare_everywhere("algorithm.max_staleness=4 algorithm.kl_beta=0.04");
}

#[test]
fn resampled_metrics_follow_their_definitions() {
    let steps = compare_everywhere("algorithm.max_resamples=4 reward.0.pattern=a");
    assert!(
        steps
            .iter()
            .any(|step| step["batch_reward_mean"] > step["reward_mean"])
    );
}

#[test]
fn an_sft_step_logs_no_metrics_of_sampling() {
    let (_, tracked) = train(&Bench::new(), "sft.steps=1 sampling.max_tokens=16");
    assert!(tracked[0]["train/loss"].as_f64() > Some(0.0));
    for name in [
        "reward",
        "frac_reward_zero_std",
        "completions/mean_length",
        "tokens_per_second",
    ] {
        let has_it = [0, 1].map(|index| tracked[index].get(format!("train/{name}")).is_some());
        assert_eq!(has_it, [false, true], "{name}");
    }
}

#[test]
fn the_summary_status_has_the_latest_figures_and_no_history() {
    let bench = Bench::new();
    let mut up = bench.up("a", &["--set=run.steps=100000"]);
    up.wait_for_step(2);
    bench.run(&["control", "pause", "runs/a"]);
    let full = up.wait_for("the pause", |status| status.phase() == v1::Phase::Paused);
    assert!(full.summary.is_none() && full.tail.len() >= 2);

    let options = ClientOptions {
        url: up.address(),
        ..ClientOptions::default()
    };
    let replies = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = connect(&options).await.unwrap();
        let mut client = status_client(channel, options.interceptor().unwrap());
        let once = client.get_status(StatusRequest { summary: true }).await;
        let watch = client.watch_status(WatchStatusRequest {
            summary: true,
            ..WatchStatusRequest::default()
        });
        let first = watch.await.unwrap().into_inner().message().await;
        [once.unwrap().into_inner(), first.unwrap().unwrap()]
    });
    for short in replies {
        assert_eq!((short.step, short.phase), (full.step, full.phase));
        assert!(short.tail.is_empty() && short.evals.is_empty() && short.workers.is_empty());
        let summary = short.summary.unwrap();
        assert_eq!(
            summary.reward_mean,
            full.tail.last().map(|step| step.reward_mean())
        );
        assert_eq!(summary.eval_accuracy, Some(full.evals[0].accuracy));
        assert_eq!(summary.healthy_workers + summary.unhealthy_workers, 1);
        assert_eq!(summary.kl, None);
    }
}
