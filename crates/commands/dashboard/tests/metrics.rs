//! Follows every declared metric from the journal to each output. `tina-metrics` tests the reference.

use std::{fs, path::Path, sync::Arc};

use prost::Message as _;
use serde_json::Value;
use tina_config::{RunConfig, Tracker};
use tina_dashboard::serve;
use tina_metrics::{Metric, Metrics, Source, Unit, json, wire};
use tina_net::listener::ListenOptions;
use tina_proto::v1;
use tina_run::{
    folder::{CONFIG_FILE, TENSORBOARD},
    journal::{Counters, JournalWrite},
    status::status_from_folder,
};
use tina_trackers::{Outcome, Trackers};
use tokio::sync::watch;

use crate::{
    api::{get_json, runs},
    fake_run::FakeRun,
    server::get,
};

/// Returns a value that no other metric has, and that is exact in every field and format.
pub(crate) fn value_of(metric: Metric) -> f64 {
    let number = f64::from(metric as u8) + 2.0;
    match metric.declaration().unit {
        Unit::Flag => 1.0,
        Unit::Fraction => number / 256.0,
        _ => number,
    }
}

/// Returns a run with a step and an evaluation in which every metric was measured.
pub(crate) async fn run_with_all_metrics() -> FakeRun {
    let mut of_step = Metrics::default();
    let mut of_eval = Metrics::default();
    for metric in Metric::ALL {
        match metric.source() {
            Source::Evaluation => of_eval.set(metric, value_of(metric)),
            _ => of_step.set(metric, value_of(metric)),
        }
    }

    let run = FakeRun::begin((1, 2));
    run.record(1, |record| record.metrics = of_step);
    let eval = v1::EvalRecord {
        step: 1,
        reward_range: Some(v1::RewardRange::default()),
        ..wire::eval_message(&of_eval)
    };
    run.write(JournalWrite::Eval(Box::new(eval), Counters::default()));
    run.flush().await;
    run
}

fn config_of(run: &FakeRun) -> RunConfig {
    let text = fs::read_to_string(run.folder.path().join(CONFIG_FILE)).unwrap();
    RunConfig::parse(&text, "test", Path::new("/"), &[], |_, _| ()).unwrap()
}

/// Returns the run's status as a gRPC client receives it.
fn status_of(run: &FakeRun) -> v1::RunStatus {
    let status = status_from_folder(run.folder.path(), &config_of(run)).unwrap();
    v1::RunStatus::decode(&*status.unwrap().encode_to_vec()).unwrap()
}

/// Reads a metric as a script does. `steps` is the name of the list of steps.
fn from_json(json: &Value, steps: &str, metric: Metric) -> Option<f64> {
    let record = match metric.source() {
        Source::Coordinator => &json[steps][0],
        Source::Learner => &json[steps][0]["learner"],
        Source::Evaluation => &json["evals"][0],
    };
    let value = &record[metric.field_name()];
    value.as_f64().or(value.as_bool().map(f64::from))
}

async fn tensorboard_events(run: &FakeRun) -> Vec<u8> {
    let mut config = config_of(run);
    config.run.trackers = vec![Tracker::TensorBoard];
    let (_trackers, tasks) =
        Trackers::start(&Arc::new(config), run.folder.path(), &run.journal, drop);
    let (_stop, stop_requests) = watch::channel(());
    tasks
        .unwrap()
        .close(Outcome::Succeeded, stop_requests)
        .await;

    let mut files = fs::read_dir(run.folder.path().join(TENSORBOARD)).unwrap();
    fs::read(files.next().unwrap().unwrap().path()).unwrap()
}

/// TensorBoard's `Summary.Value`.
#[derive(prost::Message)]
struct Scalar {
    #[prost(string, tag = "1")]
    tag: String,
    #[prost(float, tag = "2")]
    value: f32,
}

#[tokio::test]
async fn every_declared_metric_reaches_every_output() {
    let run = run_with_all_metrics().await;
    let status = status_of(&run);
    let status_json = json::status(&status);
    let events = tensorboard_events(&run).await;

    let (api, name) = runs(run.folder.path());
    let report = get_json(&api, &format!("run/{name}/0"));
    let api = api.with_status(watch::channel(Arc::new(status.clone())).1);
    let (url, _) = serve(api, &ListenOptions::default(), None).await.unwrap();
    let (_, prometheus) = get(&url, "/metrics", "").await;
    let (_, page) = get(&url, "/", "").await;

    let mut over_grpc = wire::eval_metrics(&status.evals[0]);
    over_grpc.extend(wire::recent_steps(&status).next().unwrap().metrics.iter());
    for metric in Metric::ALL {
        let (name, value) = (metric.name(), value_of(metric));
        assert_eq!(over_grpc.get(metric), Some(value), "{name}");
        assert_eq!(
            from_json(&status_json, "tail", metric),
            Some(value),
            "{name}"
        );
        assert_eq!(from_json(&report, "steps", metric), Some(value), "{name}");
        assert!(page.contains(&format!("\"field\":\"{name}\"")), "{name}");

        let sample = format!("tina_{} {value}", metric.prometheus_name());
        assert!(prometheus.lines().any(|line| line == sample), "{sample}");

        let scalar = Scalar {
            tag: metric.tracker_name(),
            value: value as f32,
        };
        let bytes = scalar.encode_to_vec();
        let is_tracked = events.windows(bytes.len()).any(|found| found == bytes);
        assert!(is_tracked, "{scalar:?}");
    }
}

#[tokio::test]
async fn no_output_takes_an_absent_metric_for_zero() {
    let run = FakeRun::begin((1, 2));
    run.record(1, |record| record.metrics = Metrics::default());
    run.flush().await;
    let status = status_of(&run);
    let status_json = json::status(&status);
    let events = tensorboard_events(&run).await;

    let (api, _) = runs(run.folder.path());
    let api = api.with_status(watch::channel(Arc::new(status)).1);
    let (url, _) = serve(api, &ListenOptions::default(), None).await.unwrap();
    let (_, prometheus) = get(&url, "/metrics", "").await;

    for metric in Metric::ALL {
        assert_eq!(from_json(&status_json, "tail", metric), None, "{metric:?}");

        let sample = format!("tina_{} NaN", metric.prometheus_name());
        assert!(prometheus.lines().any(|line| line == sample), "{sample}");

        // A value of 0 isn't encoded, so this is the tag alone.
        let tag = Scalar {
            tag: metric.tracker_name(),
            value: 0.0,
        };
        let bytes = tag.encode_to_vec();
        assert!(
            !events.windows(bytes.len()).any(|found| found == bytes),
            "{tag:?}"
        );
    }
}
