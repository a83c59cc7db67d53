use std::{assert_matches, sync::Arc, time::Duration};

use tina_proto::v1::{
    Cancel, Completion, CompletionAck, DeviceInfo, RunSpec, VersionSpan, WorkerStop,
};
use tina_sampler::Request;

use super::*;
use crate::{
    adapter::AdapterLoader,
    check::tests::{good_sample, plan},
    testing,
};

fn fetch_error() -> AdapterError {
    let error = tina_model::ModelError::Adapter("it is gone".to_owned());
    AdapterError::model(&PolicyVersion::default(), error)
}

fn spec(run_id: &str) -> RunSpec {
    RunSpec {
        run_id: run_id.to_owned(),
        config: "[run]\nname = 't'\n[model]\nsource = 'hf:a/b'\n[data]\nsource = 'arithmetic:addmix'\n[[reward]]\nkind = 'numeric'".to_owned(),
        ..RunSpec::default()
    }
}

fn welcome(run_id: &str) -> Command {
    let spec = Some(spec(run_id));
    Command::Welcome(WorkerWelcome {
        spec,
        slots: 4,
        heartbeat_ms: 500,
        ..Default::default()
    })
}

fn model(run_id: &str) -> LoadedModel {
    LoadedModel {
        run: Arc::new(ParsedRunSpec::parse(spec(run_id)).unwrap()),
        ready: WorkerReady {
            model_digest: "model".to_owned(),
            slots: 4,
            device: Some(DeviceInfo {
                numerics: "cpu-f32".to_owned(),
                ..DeviceInfo::default()
            }),
            gpu_link: vec![1; 128],
            warning: String::new(),
        },
        plan: plan(),
    }
}

fn version(step: u64, content: &str) -> PolicyVersion {
    PolicyVersion::from_bytes(step, content.as_bytes())
}

fn load(step: u64, content: &str) -> Command {
    let version = Some(version(step, content));
    Command::LoadAdapter(LoadAdapter {
        version,
        bytes: 7,
        by_gpu_link: false,
    })
}

fn sample(group_id: u64, indices: &[u32]) -> Command {
    let sample_indices = indices.to_vec();
    Command::Sample(Sample {
        group_id,
        sample_indices,
        ..good_sample()
    })
}

fn completed(group_id: u64, sample_index: u32) -> Event {
    let versions = vec![VersionSpan {
        start: 0,
        version: good_sample().version,
    }];
    let completion = Completion {
        group_id,
        sample_index,
        versions,
        ..Completion::default()
    };
    Event::Completed {
        request: request(group_id),
        completion,
    }
}

/// Returns the engine request that corresponds to the command built by [`sample`].
fn request(group_id: u64) -> Arc<Request> {
    let sample = Sample {
        group_id,
        ..good_sample()
    };
    check::sample(sample, &plan()).unwrap().0
}

fn loaded(step: u64, content: &str) -> Event {
    Event::AdapterLoaded {
        version: version(step, content),
        pause: Duration::ZERO,
    }
}

/// An adapter with this version. Its content doesn't matter here.
fn fetched(version: PolicyVersion) -> ReadyAdapter {
    let bytes = testing::adapter(0.0).1;
    let (decoder, plan) = (testing::decoder(), testing::plan());
    let loader = AdapterLoader::new(decoder, plan);
    loader.load(version, &bytes).unwrap()
}

/// The worker's messages in short form.
fn sent_messages(state: &mut WorkerState) -> Vec<String> {
    std::iter::from_fn(|| state.next_message())
        .map(|message| match message {
            Message::Hello(hello) => format!("hello {}", hello.worker_id),
            Message::Ready(ready) => format!("ready {}", ready.model_digest),
            Message::AdapterLoaded(loaded) => {
                let version = loaded.version.unwrap_or_default();
                let end = if loaded.error.is_empty() {
                    ""
                } else {
                    " failed"
                };
                format!("loaded {}{end}", version.step)
            }
            Message::Completion(c) => format!("completion {}.{}", c.group_id, c.sample_index),
            Message::Heartbeat(beat) => format!("heartbeat {}", beat.queued),
            Message::SampleFailed(failed) => format!("failed {}", failed.group_id),
            Message::Goodbye(_) => "goodbye".to_owned(),
            Message::Failed(failed) => format!("exit {}", failed.error),
        })
        .collect()
}

/// The worker's actions in short form.
fn done(actions: Vec<Action>) -> Vec<String> {
    let told = |action| match action {
        Action::LoadModel { run, .. } => format!("model {}", run.spec.run_id),
        Action::Fetch { version, .. } => format!("fetch {}", version.step),
        Action::Engine(EngineCommand::Submit { request, indices }) => {
            format!("sample {}{indices:?}", request.id)
        }
        Action::Engine(EngineCommand::RenameAdapter(version)) => format!("rename {}", version.step),
        Action::Engine(EngineCommand::Cancel { id, indices }) => format!("cancel {id}{indices:?}"),
        Action::Engine(EngineCommand::LoadAdapter(adapter)) => {
            format!("load {}", adapter.version().step)
        }
        Action::Stop(stop) => format!("stop {}", stop.reason),
        Action::Refused(reason) => format!("refused {reason}"),
        Action::Fail(error) => format!("fail {error}"),
        Action::BadConfig(error) => format!("fail {error}"),
    };
    actions.into_iter().map(told).collect()
}

/// Builds a worker that has connected to the coordinator, and has loaded its model and the step 0
/// adapter, whose content is "adapter".
fn ready() -> WorkerState {
    let mut state = WorkerState::new(WorkerHello {
        worker_id: "w".to_owned(),
        ..WorkerHello::default()
    });
    assert_eq!(state.connected().worker_id, "w");
    assert_eq!(done(state.command(welcome("run"))), ["model run"]);
    assert!(done(state.model_loaded(model("run"))).is_empty());
    assert_eq!(done(state.command(load(0, "adapter"))), ["fetch 0"]);
    assert_eq!(
        done(state.fetched(version(0, "adapter"), Ok(fetched(version(0, "adapter"))))),
        ["load 0"]
    );
    assert!(done(state.engine_event(loaded(0, "adapter"))).is_empty());
    assert_eq!(sent_messages(&mut state), ["ready model", "loaded 0"]);
    state
}

#[test]
fn a_welcomed_worker_loads_the_model_then_adapters_then_samples() {
    let mut state = ready();
    assert_eq!(done(state.command(sample(1, &[0, 1]))), ["sample 1[0, 1]"]);
    state.engine_event(completed(1, 1));
    assert_eq!(sent_messages(&mut state), ["completion 1.1"]);
}

#[test]
fn a_command_before_the_welcome_breaks_the_protocol() {
    let mut state = WorkerState::new(WorkerHello::default());
    state.connected();
    assert_matches!(state.command(sample(1, &[0]))[..], [Action::Fail(_)]);
    let no_spec = Command::Welcome(WorkerWelcome::default());
    assert_matches!(state.command(no_spec)[..], [Action::Fail(_)]);
}

#[test]
fn samples_wait_for_the_adapter_that_was_announced_before_them() {
    let mut state = ready();
    assert_eq!(done(state.command(load(1, "next"))), ["fetch 1"]);
    assert!(state.command(sample(1, &[0, 1, 2])).is_empty());
    assert!(state.command(sample(2, &[0])).is_empty());
    state.command(Command::Cancel(Cancel {
        group_id: 1,
        sample_indices: vec![1],
    }));
    state.command(Command::Cancel(Cancel {
        group_id: 2,
        sample_indices: vec![],
    }));
    state.heartbeat(WorkerHeartbeat::default());
    assert_eq!(sent_messages(&mut state), ["heartbeat 2"]);
    assert_eq!(
        done(state.fetched(version(1, "next"), Ok(fetched(version(1, "next"))))),
        ["load 1"]
    );
    assert_eq!(
        done(state.engine_event(loaded(1, "next"))),
        ["sample 1[0, 2]"]
    );
    assert_eq!(sent_messages(&mut state), ["loaded 1"]);
}

#[test]
fn where_adapters_are_swapped_under_way_only_samples_of_the_new_one_wait() {
    let mut state = ready();
    let ModelState::Ready(model) = &mut state.model else {
        panic!("no model")
    };
    model.plan.swap = AdapterSwap::Keep;
    let newer = |group_id, content: &str| {
        Command::Sample(Sample {
            group_id,
            version: Some(version(9, content)),
            ..good_sample()
        })
    };
    assert_eq!(done(state.command(load(1, "next"))), ["fetch 1"]);
    assert!(state.command(load(2, "after")).is_empty());
    assert!(state.command(newer(1, "next")).is_empty());
    assert!(state.command(newer(2, "after")).is_empty());
    assert_eq!(
        done(state.command(sample(3, &[0]))),
        ["sample 3[0]"],
        "of the one that is held"
    );
    let ready = fetched(version(1, "next"));
    done(state.fetched(version(1, "next"), Ok(ready)));
    assert_eq!(
        done(state.engine_event(loaded(1, "next"))),
        ["fetch 2", "sample 1[0, 1]"]
    );
    // If the adapter can't be fetched, the waiting sample is still passed to the engine, which
    // reports the error.
    let gone = state.fetched(version(2, "after"), Err(fetch_error()));
    assert_eq!(done(gone), ["sample 2[0, 1]"]);
}

#[test]
fn a_completion_of_a_newer_adapter_answers_the_sample_that_was_asked_for() {
    let mut state = ready();
    let Event::Completed {
        request,
        mut completion,
    } = completed(1, 0)
    else {
        panic!("no completion")
    };
    completion.versions[0].version = Some(version(1, "next"));
    state.engine_event(Event::Completed {
        request,
        completion,
    });
    sent_messages(&mut state);
    assert_eq!(done(state.command(sample(1, &[0, 1]))), ["sample 1[1]"]);
    assert_eq!(sent_messages(&mut state), ["completion 1.0"]);
}

#[test]
fn an_adapter_that_cannot_be_fetched_is_told_and_work_goes_on() {
    let mut state = ready();
    state.command(load(1, "next"));
    state.command(sample(1, &[0]));
    let failed = state.fetched(version(1, "next"), Err(fetch_error()));
    assert_eq!(done(failed), ["sample 1[0]"]);
    assert_eq!(sent_messages(&mut state), ["loaded 1 failed"]);
    // The same adapter may be asked for again.
    assert_eq!(done(state.command(load(1, "next"))), ["fetch 1"]);
    let nameless = Command::LoadAdapter(LoadAdapter::default());
    state.fetched(version(1, "next"), Err(fetch_error()));
    assert!(state.command(nameless).is_empty());
    assert_eq!(
        sent_messages(&mut state),
        ["loaded 1 failed", "loaded 0 failed"]
    );
}

#[test]
fn an_adapter_that_is_held_is_acknowledged_at_once_under_any_step() {
    let mut state = ready();
    assert_eq!(done(state.command(load(5, "adapter"))), ["rename 5"]);
    assert_eq!(sent_messages(&mut state), ["loaded 5"]);
}

#[test]
fn an_adapter_that_is_held_is_taken_again_where_the_learner_sends_it() {
    let mut state = ready();
    let actions = state.command(Command::LoadAdapter(LoadAdapter {
        version: Some(version(5, "adapter")),
        bytes: 7,
        by_gpu_link: true,
    }));
    match &actions[..] {
        [
            Action::Fetch {
                bytes: 7, gpu_link, ..
            },
        ] => assert_eq!(*gpu_link, Some(vec![1; 128])),
        other => panic!("{other:?}"),
    }
}

#[test]
fn after_a_reconnect_unacknowledged_completions_are_sent_again() {
    let mut state = ready();
    for index in 0..3 {
        state.engine_event(completed(1, index));
    }
    let ack = CompletionAck {
        group_id: 1,
        sample_index: 1,
    };
    state.command(Command::CompletionAck(ack));
    state.connected();
    assert!(!state.has_message());
    state.engine_event(completed(2, 0));
    assert!(!state.has_message(), "nobody listens");
    state.connected();
    assert!(
        state.command(welcome("run")).is_empty(),
        "the model is kept"
    );
    assert_eq!(
        sent_messages(&mut state),
        [
            "ready model",
            "completion 1.0",
            "completion 1.2",
            "completion 2.0"
        ]
    );
    assert!(
        state.command(load(0, "adapter")).is_empty(),
        "the adapter is kept"
    );
    assert_eq!(sent_messages(&mut state), ["loaded 0"]);
}

#[test]
fn what_is_sampled_already_is_sent_again_and_not_sampled_again() {
    let mut state = ready();
    state.engine_event(completed(1, 0));
    sent_messages(&mut state);
    assert_eq!(done(state.command(sample(1, &[0, 1]))), ["sample 1[1]"]);
    assert_eq!(sent_messages(&mut state), ["completion 1.0"]);
    // The same id with another prompt is a different sample.
    let other = Sample {
        group_id: 1,
        prompt_key: vec![8; 32],
        ..good_sample()
    };
    let asked = done(state.command(Command::Sample(other)));
    assert_eq!(asked, ["cancel 1[1]", "sample 1[0, 1]"]);
}

#[test]
fn after_a_reconnect_the_engine_goes_on_and_drops_what_nobody_asks_for_when_an_adapter_comes() {
    let mut state = ready();
    assert_eq!(done(state.command(sample(1, &[0, 1]))), ["sample 1[0, 1]"]);
    assert_eq!(done(state.command(sample(2, &[0]))), ["sample 2[0]"]);
    state.connected();
    state.command(welcome("run"));
    assert!(state.command(sample(1, &[1])).is_empty(), "it is under way");
    assert_eq!(done(state.command(load(1, "next"))), ["fetch 1"]);
    let next = state.fetched(version(1, "next"), Ok(fetched(version(1, "next"))));
    assert_eq!(done(next), ["cancel 1[0]", "cancel 2[0]", "load 1"]);
}

#[test]
fn cancelled_completions_are_forgotten() {
    let mut state = ready();
    state.engine_event(completed(1, 0));
    let cancel = Cancel {
        group_id: 1,
        sample_indices: vec![0],
    };
    assert_eq!(
        done(state.command(Command::Cancel(cancel))),
        ["cancel 1[0]"]
    );
    state.connected();
    state.command(welcome("run"));
    assert_eq!(sent_messages(&mut state), ["ready model"]);
}

#[test]
fn a_bad_sample_is_refused_with_the_reason() {
    let mut state = ready();
    assert!(state.command(sample(3, &[])).is_empty());
    assert_eq!(sent_messages(&mut state), ["failed 3"]);
}

#[test]
fn another_run_starts_from_its_own_model() {
    let mut state = ready();
    state.engine_event(completed(1, 0));
    state.connected();
    assert_eq!(done(state.command(welcome("other"))), ["model other"]);
    // A third run starts before the second one's model has loaded, so that load's result must be
    // discarded.
    state.connected();
    assert!(state.command(welcome("third")).is_empty());
    assert_eq!(done(state.model_loaded(model("other"))), ["model third"]);
    assert!(done(state.model_loaded(model("third"))).is_empty());
    assert_eq!(sent_messages(&mut state), ["ready model"]);
    assert_eq!(done(state.command(load(0, "adapter"))), ["fetch 0"]);
}

#[test]
fn other_suites_discard_the_completions_that_wait_for_the_coordinator() {
    let mut state = ready();
    state.engine_event(completed(1, 0));
    state.connected();
    let mut spec = spec("run");
    spec.suite_digests.push("new".to_owned());
    let offer = WorkerWelcome {
        spec: Some(spec),
        ..Default::default()
    };
    assert_eq!(done(state.command(Command::Welcome(offer))), ["model run"]);
    assert!(sent_messages(&mut state).is_empty());
}

#[test]
fn heartbeats_do_not_pile_up() {
    let mut state = ready();
    for _ in 0..3 {
        state.heartbeat(WorkerHeartbeat::default());
    }
    assert_eq!(sent_messages(&mut state), ["heartbeat 0"]);
}

#[test]
fn a_dropped_heartbeat_loses_no_peak_of_gpu_memory() {
    let mut state = ready();
    for peak_gpu_bytes in [5, 9, 7] {
        state.heartbeat(WorkerHeartbeat {
            peak_gpu_bytes,
            ..WorkerHeartbeat::default()
        });
    }
    let Some(Message::Heartbeat(sent)) = state.next_message() else {
        panic!("no heartbeat was sent");
    };
    assert_eq!(sent.peak_gpu_bytes, 9);
}

#[test]
fn a_stop_ends_the_worker() {
    let mut state = ready();
    let stop = WorkerStop {
        reason: "done".to_owned(),
        over: true,
    };
    assert_eq!(done(state.command(Command::Stop(stop))), ["stop done"]);
}

#[test]
fn a_worker_that_loads_slowly_skips_to_the_newest_adapter() {
    let mut state = ready();
    assert_eq!(done(state.command(load(1, "one"))), ["fetch 1"]);
    for (step, content) in [(2, "two"), (3, "three")] {
        assert!(done(state.command(load(step, content))).is_empty());
    }
    let actions = state.fetched(version(1, "one"), Err(fetch_error()));
    assert_eq!(done(actions), ["fetch 3"]);
}
