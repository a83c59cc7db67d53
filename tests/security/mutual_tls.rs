//! Tests a cluster of real processes with mutual TLS and tokens, using credentials from `tina
//! certs` and `tina token`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use crate::fixtures::{Bench, PATIENCE, tina};
use tina_net::client::{self, ClientIdentity, ClientOptions, connect};
use tina_proto::v1::{
    self, AdapterChunk, ControlRequest, LearnerMessage, RunStatus, StatusRequest, WorkerMessage,
};
use tokio::time::timeout;
use tonic::{Code, Status};

/// Runs a command, asserts that it succeeds, and returns its output.
fn print(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (out, error) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}:\n{out}{error}");
    out.trim().to_owned()
}

/// A cluster's secret and certificates, and the address of its coordinator.
struct Cluster {
    url: String,
    secret: String,
    certs: PathBuf,
}

/// The status of a gRPC call, without the response.
type Outcome = Result<(), Code>;

fn outcome<T>(reply: Result<T, Status>) -> Outcome {
    reply.map(drop).map_err(|status| status.code())
}

impl Cluster {
    /// Returns the access token for `role`, such as `worker`, as `tina token` prints it.
    fn token(&self, role: &str) -> String {
        let mut command = tina();
        command.env("TINA_TOKEN", &self.secret);
        print(command.args(["token", "--role", role]))
    }

    fn identity(&self, role: &str) -> ClientIdentity {
        identity(&self.certs, role)
    }

    /// Returns client options with this token and the certificate of the given role.
    fn caller(&self, token: &str, certificate: Option<&str>) -> ClientOptions {
        ClientOptions {
            url: self.url.clone(),
            token: Some(token.to_owned()),
            ca_pem: Some(fs::read(self.certs.join("ca.pem")).unwrap()),
            identity: certificate.map(|role| self.identity(role)),
            ..ClientOptions::default()
        }
    }

    /// Returns a `tina` command that has only this role's token and certificate.
    fn by_hand(&self, role: &str) -> Command {
        let mut command = tina();
        command
            .env("TINA_TOKEN", self.token(role))
            .env("TINA_CA", self.certs.join("ca.pem"))
            .env("TINA_CERT", self.certs.join(format!("{role}.pem")))
            .env("TINA_KEY", self.certs.join(format!("{role}.key")));
        command
    }

    /// Returns client options with a role's token and certificate.
    fn role(&self, role: &str) -> ClientOptions {
        self.caller(&self.token(role), Some(role))
    }
}

fn identity(folder: &Path, role: &str) -> ClientIdentity {
    let read = |ending: &str| fs::read(folder.join(format!("{role}.{ending}"))).unwrap();
    ClientIdentity {
        cert_pem: read("pem"),
        key_pem: read("key"),
    }
}

/// The outcome of each kind of gRPC call that a coordinator accepts.
#[derive(Debug, PartialEq)]
struct Calls {
    status: Outcome,
    order: Outcome,
    work: Outcome,
    learn: Outcome,
    fetch: Outcome,
    publish: Outcome,
}

impl Calls {
    /// Makes each kind of gRPC call to the coordinator, or returns `None` if connecting fails. The
    /// requests are incomplete, so an authorized caller gets either success or an error unrelated
    /// to access.
    async fn of(options: &ClientOptions) -> Option<Self> {
        let channel = connect(options).await.ok()?;
        let auth = options.interceptor().unwrap();
        let mut adapters = client::adapters_client(channel.clone(), auth.clone());
        let nothing = tokio_stream::iter::<[WorkerMessage; 0]>([]);
        let nobody = tokio_stream::iter::<[LearnerMessage; 0]>([]);
        let chunks = tokio_stream::iter::<[AdapterChunk; 0]>([]);
        let unknown = v1::AdapterRequest {
            digest: vec![7; 32],
            offset: 0,
        };
        Some(Self {
            status: outcome(
                client::status_client(channel.clone(), auth.clone())
                    .get_status(StatusRequest::default())
                    .await,
            ),
            // Resuming a run that isn't paused has no effect.
            order: outcome(
                client::control_client(channel.clone(), auth.clone())
                    .resume(ControlRequest {})
                    .await,
            ),
            work: outcome(
                client::rollouts_client(channel.clone(), auth.clone())
                    .work(nothing)
                    .await,
            ),
            learn: outcome(client::learning_client(channel, auth).learn(nobody).await),
            fetch: outcome(adapters.fetch(unknown).await),
            publish: outcome(adapters.publish(chunks).await),
        })
    }

    /// Returns the outcomes for a caller whose calls all fail with `code`.
    fn all(code: Code) -> Self {
        let [status, order, work, learn, fetch, publish] = [Err(code); 6];
        Self {
            status,
            order,
            work,
            learn,
            fetch,
            publish,
        }
    }
}

async fn status(options: &ClientOptions) -> Option<RunStatus> {
    let channel = connect(options).await.ok()?;
    let mut client = client::status_client(channel, options.interceptor().ok()?);
    Some(
        client
            .get_status(StatusRequest::default())
            .await
            .ok()?
            .into_inner(),
    )
}

/// Returns the `tina certs` command that writes certificates to `out`.
fn make_certs(out: &Path) -> Command {
    let mut command = tina();
    command
        .args(["certs", "--host", "10.9.8.7", "--out"])
        .arg(out);
    command
}

/// Returns settings for a run with mutual TLS that continues until it is stopped.
fn behind_tls<'a>(more: &[&'a str]) -> Vec<&'a str> {
    let settings = [
        "cluster.token_file=token",
        "cluster.tls_cert=certs/coordinator.pem",
        "cluster.tls_key=certs/coordinator.key",
        "cluster.tls_ca=certs/ca.pem",
        "cluster.tls_client_ca=certs/ca.pem",
        "run.steps=1000000",
        "learner.schedule_steps=100",
        "eval.before=false",
        "eval.after=false",
    ];
    let settings = settings.iter().chain(more);
    settings.flat_map(|set| ["--set", set]).collect()
}

#[test]
fn a_cluster_behind_mutual_tls_runs_and_each_caller_may_what_its_role_may() {
    let bench = Bench::new();
    let certs = bench.path("certs");
    print(&mut make_certs(&certs));
    let again = make_certs(&certs).output().unwrap();
    assert!(!again.status.success(), "certificates were overwritten");
    let strangers = bench.path("strangers");
    print(&mut make_certs(&strangers));
    let secret = print(tina().args(["token", "--new"]));
    fs::write(bench.path("token"), &secret).unwrap();

    let mut up = bench.up("security", &behind_tls(&[]));
    let cluster = Cluster {
        url: up.address(),
        secret,
        certs,
    };
    // Start a second worker manually, as on another machine, with only a worker's token and
    // certificate.
    let by_hand = cluster.by_hand("worker");
    let _worker = bench.join_by(by_hand, &cluster.url, "rollout-worker", "cpu");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let reader = cluster.role("reader");
    let began = Instant::now();
    loop {
        assert!(!up.has_ended(), "{}", up.finish().stderr);
        assert!(began.elapsed() < PATIENCE, "no steps by two workers");
        let at_work = |worker: &v1::WorkerStatus| worker.tokens_total > 0;
        match runtime.block_on(status(&reader)) {
            Some(now)
                if now.step >= 3 && now.workers.len() == 2 && now.workers.iter().all(at_work) =>
            {
                break;
            }
            _ => std::thread::sleep(Duration::from_millis(50)),
        }
    }
    runtime.block_on(each_caller(&cluster, &strangers));

    let folder = bench.path("runs/security");
    let shown = print(tina().args(["status", "--json"]).arg(&folder));
    let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
    assert!(shown["step"].as_u64().unwrap() >= 3, "{shown}");
    assert!(!shown.to_string().contains(&cluster.secret));
    let mut refused = cluster.by_hand("reader");
    refused.args(["control", "stop", "--coordinator", &cluster.url]);
    let refused = refused.output().unwrap();
    let words = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && words.contains("is for operator"),
        "{words}"
    );
    print(tina().args(["control", "stop"]).arg(&folder));
    let ended = up.finish();
    assert!(ended.summary_of_stopped()["steps"].as_u64() >= Some(3));
    assert!(ended.stderr.contains("Stopped early"), "{}", ended.stderr);
    assert_eq!(bench.samplers("security"), 2);

    // Neither the secret nor any token may appear in files or output.
    let mut said = vec![ended.stdout, ended.stderr];
    for file in ["config.toml", "logs/learner.log", "logs/worker-0.log"] {
        said.push(fs::read_to_string(folder.join(file)).unwrap());
    }
    let tokens = ["worker", "learner", "reader"].map(|role| cluster.token(role));
    for text in said {
        assert!(!text.contains(&cluster.secret));
        assert!(!tokens.iter().any(|token| text.contains(token)));
    }
}

async fn each_caller(cluster: &Cluster, strangers: &Path) {
    use Code::{InvalidArgument, NotFound, PermissionDenied, Unauthenticated};
    const LET_IN: Outcome = Ok(());
    let denied = || Calls::all(PermissionDenied);
    let calls = async |options: ClientOptions| {
        let calls = timeout(PATIENCE, Calls::of(&options));
        calls.await.expect("an answer").expect("a connection")
    };

    let reader = Calls {
        status: LET_IN,
        ..denied()
    };
    assert_eq!(calls(cluster.role("reader")).await, reader);
    let operator = Calls {
        status: LET_IN,
        order: LET_IN,
        ..denied()
    };
    assert_eq!(calls(cluster.role("operator")).await, operator);
    let worker = Calls {
        work: LET_IN,
        fetch: Err(NotFound),
        ..denied()
    };
    assert_eq!(calls(cluster.role("worker")).await, worker);
    let learner = Calls {
        learn: LET_IN,
        fetch: Err(NotFound),
        publish: Err(InvalidArgument),
        ..denied()
    };
    assert_eq!(calls(cluster.role("learner")).await, learner);

    // A call must be allowed by both the token and the certificate.
    let secret = cluster.secret.as_str();
    assert_eq!(calls(cluster.caller(secret, Some("reader"))).await, reader);
    let crossed = cluster.caller(&cluster.token("reader"), Some("worker"));
    assert_eq!(calls(crossed).await, denied());
    for wrong in ["wrong", &secret[1..], "tina-worker-0"] {
        let caller = cluster.caller(wrong, Some("worker"));
        assert_eq!(calls(caller).await, Calls::all(Unauthenticated));
    }

    // The TLS handshake fails before the token is checked if the client has no certificate, the
    // server's certificate, or one from another CA.
    let mut stranger = cluster.caller(secret, None);
    stranger.identity = Some(identity(strangers, "operator"));
    let none = cluster.caller(secret, None);
    let server = cluster.caller(secret, Some("coordinator"));
    for caller in [none, server, stranger] {
        let calls = timeout(PATIENCE, Calls::of(&caller));
        if let Some(calls) = calls.await.expect("an answer") {
            // These codes indicate a broken connection rather than a response from the coordinator.
            let broken = |outcome: &Outcome| {
                use Code::{Cancelled, Internal, Unavailable, Unknown};
                matches!(outcome, Err(Cancelled | Internal | Unavailable | Unknown))
            };
            assert!(broken(&calls.status) && broken(&calls.publish), "{calls:?}");
            assert!(broken(&calls.work) && broken(&calls.learn), "{calls:?}");
        }
    }
    // A client also rejects a server whose certificate is from another CA.
    let mut deceived = cluster.role("worker");
    deceived.ca_pem = Some(fs::read(strangers.join("ca.pem")).unwrap());
    let error = connect(&deceived).await.unwrap_err().to_string();
    assert!(error.contains("certificate"), "{error}");
}

/// The learner's port requires a client certificate, and ranks exchange gradients over TLS.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_ranks_share_gradients_behind_mutual_tls() {
    let bench = Bench::new();
    let certs = bench.path("certs");
    print(&mut make_certs(&certs));
    let secret = print(tina().args(["token", "--new"]));
    fs::write(bench.path("token"), &secret).unwrap();
    let settings = [
        "learner.ranks=2",
        // The KL penalty gives a gradient even when all rewards in a group are equal.
        "algorithm.kl_beta=0.01",
    ];
    let mut up = bench.up("inner", &behind_tls(&settings));
    let url = up.address();
    let folder = bench.path("runs/inner");
    let cluster = Cluster { url, secret, certs };
    let began = Instant::now();
    let rank = || {
        let log = folder.join("logs/learner-rank-1.log");
        fs::read_to_string(log).unwrap_or_default()
    };
    while !rank().contains("share of a gradient is done") {
        assert!(!up.has_ended(), "{}", up.finish().stderr);
        assert!(began.elapsed() < PATIENCE, "no gradient of it:\n{}", rank());
        std::thread::sleep(Duration::from_millis(50));
    }
    let address = fs::read_to_string(folder.join("learner.addr")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // A learner has only its own role's token, not the cluster secret.
    runtime.block_on(async {
        let caller = |role: Option<&str>| ClientOptions {
            url: address.trim().to_owned(),
            ..cluster.caller(&cluster.token("learner"), role)
        };
        let join = async |role: Option<&str>| {
            let options = caller(role);
            let channel = connect(&options).await.ok()?;
            let mut ranks = client::ranks_client(channel, options.interceptor().unwrap());
            let nobody = tokio_stream::iter::<[v1::RankMessage; 0]>([]);
            Some(outcome(ranks.join(nobody).await))
        };
        // The learner is authenticated, and then its empty request is rejected as invalid.
        let learner = join(Some("learner")).await;
        assert_eq!(learner, Some(Err(Code::InvalidArgument)));
        let worker = join(Some("worker")).await;
        assert_eq!(worker, Some(Err(Code::PermissionDenied)));
        let stranger = join(None).await;
        let told = Some(Err(Code::InvalidArgument));
        assert!(stranger != told && stranger != Some(Ok(())), "{stranger:?}");
    });
    print(tina().args(["control", "stop"]).arg(&folder));
    up.finish().summary_of_stopped();
}
