//! Tests how a coordinator starts, what it refuses, and which callers it answers.

use std::{assert_matches, time::Duration};

use tina_base::Role;
use tina_config::RunConfig;
use tina_coordinator::{CoordinatorError, RunEvent};
use tina_net::{auth::role_token, client};
use tina_prepare::PrepareError;
use tina_proto::v1::{self, ControlRequest, StatusRequest};

use crate::support::{Coordinator, config, new_run, options};

/// Starts a run that is expected to be refused, and returns the error.
fn refused(config: RunConfig, resume: bool, overwrite: bool) -> CoordinatorError {
    let mut options = new_run(config);
    options.start.resume = resume;
    options.start.overwrite = overwrite;
    let (events, _heard) = tokio::sync::mpsc::unbounded_channel();
    let (_shutdown, asked) = tokio::sync::watch::channel(tina_coordinator::StopRequests::default());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let run = tina_coordinator::run(options, events, asked);
    let run = async { tokio::time::timeout(Duration::from_secs(30), run).await };
    runtime.block_on(run).unwrap().unwrap_err()
}

/// Starts a run, and stops it before its first step.
fn begin(config: RunConfig) {
    let address = tokio::sync::watch::channel(String::new()).0;
    let coordinator = Coordinator::start(config, &address);
    while !matches!(coordinator.events.recv(), Ok(RunEvent::Bound { .. })) {}
    coordinator.request_stop();
    assert!(coordinator.finish().unwrap().stopped_early);
}

#[test]
fn a_resume_that_is_refused_leaves_the_folder_as_it_was() {
    let folder = tempfile::tempdir().unwrap();
    let problems = folder.path().join("problems.jsonl");
    let write = |last: &str| {
        let rows: String = (0..20)
            .map(|n| format!("{{\"question\": \"{n}+{n}\", \"answer\": \"{}\"}}\n", 2 * n))
            .collect();
        std::fs::write(&problems, rows + last).unwrap();
    };
    write("");
    let own = config(folder.path(), &["data.source=problems.jsonl"]);
    let nothing = refused(own.clone(), true, false);
    assert!(
        nothing.to_string().contains("contains no run to resume"),
        "{nothing}"
    );
    assert!(!own.run_dir().exists());

    begin(own.clone());
    let kept = || std::fs::read_to_string(own.run_dir().join("config.toml")).unwrap();
    let before = kept();
    let other = config(
        folder.path(),
        &["data.source=problems.jsonl", "lora.rank=4"],
    );
    let error = refused(other, true, false).to_string();
    assert!(error.contains("lora.rank: was 2, is 4"), "{error}");

    write("{\"question\": \"1+2\", \"answer\": \"3\"}\n");
    let error = refused(own.clone(), true, false).to_string();
    assert!(error.contains("a different dataset"), "{error}");
    assert_eq!(kept(), before);
}

#[test]
fn what_the_model_does_not_allow_is_refused_before_anybody_is_started() {
    let folder = tempfile::tempdir().unwrap();
    for (set, words) in [
        ("sampling.max_tokens=254", "context of 256 tokens"),
        ("sampling.stop_token_ids=[64]", "vocabulary of 64"),
    ] {
        let error = refused(config(folder.path(), &[set]), false, false).to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn an_overwrite_that_can_not_begin_deletes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let own = config(folder.path(), &[]);
    begin(own.clone());
    let parts = ["run.db", "config.toml", "adapters", "logs"];
    let all_there = || parts.iter().all(|part| own.run_dir().join(part).exists());
    assert!(all_there());

    let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = format!("cluster.listen=\"{}\"", busy.local_addr().unwrap());
    let error = refused(config(folder.path(), &[&port]), false, true);
    assert_matches!(error, CoordinatorError::Services(_));
    let missing = format!("data.source={}/none.jsonl", folder.path().display());
    let error = refused(config(folder.path(), &[&missing]), false, true);
    assert_matches!(error, CoordinatorError::Prepare(PrepareError::Data(_)));
    assert!(all_there());
}

#[test]
fn without_the_token_only_health_answers() {
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    std::fs::write(&token, "open-sesame\n").unwrap();
    let set = format!("cluster.token_file=\"{}\"", token.display());
    let (address, mut bound) = tokio::sync::watch::channel(String::new());
    let coordinator = Coordinator::start(config(folder.path(), &[&set]), &address);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        crate::support::listening(&mut bound).await;
        let mut options = options(&address.borrow());
        let channel = client::connect(&options).await.unwrap();
        let ask = |token: Option<&str>| {
            options.token = token.map(str::to_owned);
            client::status_client(channel.clone(), options.interceptor().unwrap())
        };
        let [mut nobody, mut wrong, mut right] = [None, Some("open"), Some("open-sesame")].map(ask);
        for denied in [&mut nobody, &mut wrong] {
            let error = denied
                .get_status(StatusRequest::default())
                .await
                .unwrap_err();
            assert_eq!(error.code(), tonic::Code::Unauthenticated);
        }
        right.get_status(StatusRequest::default()).await.unwrap();
        // The reader role can query the status but can't change anything.
        options.token = Some(role_token("open-sesame", Role::Reader));
        let auth = options.interceptor().unwrap();
        let mut reader = client::status_client(channel.clone(), auth.clone());
        reader.get_status(StatusRequest::default()).await.unwrap();
        let mut control = client::control_client(channel.clone(), auth.clone());
        let mut adapters = client::adapters_client(channel.clone(), auth);
        let chunks = tokio_stream::iter::<[v1::AdapterChunk; 0]>([]);
        for denied in [
            control.stop(ControlRequest {}).await.unwrap_err(),
            adapters.publish(chunks).await.unwrap_err(),
        ] {
            assert_eq!(denied.code(), tonic::Code::PermissionDenied);
            assert!(denied.message().contains("reader"), "{denied}");
        }
        let mut health = tonic_health::pb::health_client::HealthClient::new(channel);
        health
            .check(tonic_health::pb::HealthCheckRequest::default())
            .await
            .unwrap();
        let watch = health.watch(tonic_health::pb::HealthCheckRequest::default());
        let mut changes = watch.await.unwrap().into_inner();
        let mut next = async || changes.message().await.unwrap().unwrap().status();
        assert_eq!(next().await, tonic_health::ServingStatus::Serving.into());
        coordinator.interrupt();
        assert_eq!(next().await, tonic_health::ServingStatus::NotServing.into());
    });
    let error = coordinator.finish().unwrap_err();
    assert_matches!(error, CoordinatorError::Interrupted(_));
}

#[test]
fn a_run_that_nobody_joins_says_what_it_waits_for() {
    let folder = tempfile::tempdir().unwrap();
    let (address, _) = tokio::sync::watch::channel(String::new());
    let config = config(folder.path(), &["cluster.start_timeout_s=0.5"]);
    let coordinator = Coordinator::start(config, &address);
    let mut said = String::new();
    while let Ok(event) = coordinator.events.recv() {
        if let RunEvent::Status(status) = event {
            said = if status.message.is_empty() {
                said
            } else {
                status.message.clone()
            };
        }
    }
    assert_eq!(said, "waiting for a learner to connect");
    let error = coordinator.finish().unwrap_err().to_string();
    assert!(error.contains("waiting for a learner"), "{error}");
}

#[test]
fn with_a_certificate_only_tls_answers_and_reflection_tells_the_services() {
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
    };
    let folder = tempfile::tempdir().unwrap();
    let tls = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/tls");
    let [cert, key] = ["cert", "key"].map(|name| {
        format!(
            "cluster.tls_{name}=\"{}\"",
            tls.join(name).with_extension("pem").display()
        )
    });
    let (address, mut bound) = tokio::sync::watch::channel(String::new());
    let coordinator = Coordinator::start(config(folder.path(), &[&cert, &key]), &address);
    let services = tokio::runtime::Runtime::new().unwrap().block_on(async {
        crate::support::listening(&mut bound).await;
        let mut options = options(&address.borrow());
        let plain = client::connect(&options).await;
        if let Ok(channel) = plain {
            let auth = options.interceptor().unwrap();
            client::status_client(channel, auth)
                .get_status(StatusRequest::default())
                .await
                .unwrap_err();
        }
        options.url = options.url.replace("http://", "https://");
        options.ca_pem = Some(std::fs::read(tls.join("cert.pem")).unwrap());
        let channel = client::connect(&options).await.unwrap();
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let mut answers = ServerReflectionClient::new(channel)
            .server_reflection_info(tokio_stream::iter([request]))
            .await
            .unwrap()
            .into_inner();
        match answers.message().await.unwrap().unwrap().message_response {
            Some(MessageResponse::ListServicesResponse(list)) => list.service,
            other => panic!("{other:?}"),
        }
    });
    for name in ["Rollouts", "Learning", "Adapters", "Status", "Control"] {
        let name = format!("tina.v1.{name}");
        assert!(
            services.iter().any(|service| service.name == name),
            "{services:?}"
        );
    }
    let has_ranks = services
        .iter()
        .any(|service| service.name == "tina.v1.Ranks");
    assert!(!has_ranks, "only learners serve it");
    coordinator.request_stop();
    assert!(coordinator.finish().unwrap().stopped_early);
}
