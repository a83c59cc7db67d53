//! Tests how a worker on another machine joins: with a join file, without the model, and with
//! credentials or weights that the coordinator refuses. Also tests how such a run is monitored.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::{Command, Output},
};

use serde_json::Value;

use crate::fixtures::{Bench, ENDLESS, Up, tina};

/// Starts a run that writes `worker.join`, and waits for its first step.
fn open_run(bench: &Bench, more: &[&str]) -> Up {
    let joinable = [
        "--join-file",
        "worker.join",
        "--set",
        "cluster.advertise=localhost",
    ];
    let mut up = bench.up("open", &[&ENDLESS[..], &joinable, more].concat());
    up.wait("a step", |_| status(bench)["step"].as_u64() > Some(0));
    up
}

/// Returns the run's status. `tina status` finds the credentials in the run's folder.
fn status(bench: &Bench) -> Value {
    let mut command = tina();
    command.current_dir(bench.path(""));
    let output = command.args(["status", "runs/open", "--json"]).output();
    serde_json::from_slice(&output.unwrap().stdout).unwrap_or_default()
}

fn worker(bench: &Bench, arguments: &[&str]) -> Command {
    let mut command = tina();
    command
        .current_dir(bench.path(""))
        .env("TINA_CACHE", bench.path("cache"))
        .arg("rollout-worker")
        .args(arguments);
    command
}

fn wait_for_tokens(bench: &Bench, up: &mut Up, id: &str) {
    up.wait("the worker's tokens", |_| {
        let status = status(bench);
        let mut workers = status["workers"].as_array().into_iter().flatten();
        workers.any(|one| one["worker_id"] == id && one["tokens_total"].as_u64() > Some(0))
    });
}

fn wait_for_warning(bench: &Bench, up: &mut Up, words: &str) {
    up.wait(words, |_| {
        let warnings = fs::read_to_string(bench.path("runs/open/warnings.txt"));
        warnings.unwrap_or_default().contains(words)
    });
}

fn assert_fails_with(output: &Output, words: &str) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains(words), "{words}:\n{error}");
    assert_eq!(output.status.code(), Some(1), "{error}");
}

fn downloaded(bench: &Bench) -> PathBuf {
    let mut folders = fs::read_dir(bench.path("cache/coordinator-models")).unwrap();
    folders.next().unwrap().unwrap().path()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn a_worker_needs_only_the_join_file_and_gets_the_model_from_the_coordinator() {
    let bench = Bench::new();
    fs::write(bench.path("model/notes.txt"), "private").unwrap();
    // This path names the coordinator's own folder in the coordinator, and an empty one in the
    // worker, as on a machine that doesn't have the model.
    let mut up = open_run(&bench, &["--set", "model.source=/proc/self/cwd/model"]);
    let file = bench.path("worker.join");
    let mode = fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let secret = fs::read_to_string(bench.path("runs/.credentials/token")).unwrap();
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("https://localhost:") && !text.contains(&secret));
    fs::create_dir(bench.path("elsewhere")).unwrap();
    let remote = |id: &str| {
        let mut command = worker(&bench, &["--join", "../worker.join", "--id", id]);
        command.current_dir(bench.path("elsewhere"));
        bench.spawn_role(command)
    };

    let _first = remote("first");
    wait_for_tokens(&bench, &mut up, "first");
    let weights = fs::read(bench.path("model/model.safetensors")).unwrap();
    let copy = downloaded(&bench).join("model.safetensors");
    assert!(fs::read(&copy).unwrap() == weights);
    assert!(!downloaded(&bench).join("notes.txt").exists());

    // An interrupted download is continued.
    fs::remove_file(&copy).unwrap();
    let partial = downloaded(&bench).join(".model.safetensors.part");
    fs::write(&partial, &weights[..1000]).unwrap();
    let _second = remote("second");
    wait_for_tokens(&bench, &mut up, "second");
    assert!(fs::read(&copy).unwrap() == weights && !partial.exists());

    // A damaged copy is replaced. The running workers may have mapped the old file, so it stays whole.
    fs::remove_file(&copy).unwrap();
    fs::write(&copy, &weights[..1000]).unwrap();
    let _third = remote("third");
    wait_for_tokens(&bench, &mut up, "third");
    assert!(fs::read(&copy).unwrap() == weights);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn a_worker_uses_whichever_address_of_the_join_file_answers() {
    let bench = Bench::new();
    let mut up = open_run(&bench, &["--set", "cluster.listen=0.0.0.0:0"]);
    let text = fs::read_to_string(bench.path("worker.join")).unwrap();
    let mut file: toml::Table = text.parse().unwrap();
    // The certificate doesn't name this address, as it wouldn't name one behind NAT.
    let working = up.address().replace("localhost", "127.0.0.2");
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    file["coordinator"] = closed.local_addr().unwrap().to_string().into();
    file["other_addresses"] = vec![working].into();
    drop(closed);
    fs::write(bench.path("several.join"), file.to_string()).unwrap();
    let _worker = bench.spawn_role(worker(&bench, &["--join", "several.join", "--id", "w"]));
    wait_for_tokens(&bench, &mut up, "w");
}

#[test]
fn a_refusal_is_explained_on_both_sides() {
    let bench = Bench::new();
    let mut up = open_run(&bench, &[]);
    let address = up.address();
    let other = Bench::new();
    other.write_model([32, 64, 4, 2]);
    let other_model = other.path("model").display().to_string();
    let ca = "runs/.credentials/certs-localhost/ca.pem";
    assert_eq!(other.run(&["certs"]).status, Some(0));
    let other_ca = other.path("certs/ca.pem").display().to_string();
    let cases: [(&[&str], &str, &str); 5] = [
        (
            &["--join", "worker.join", "--model", &other_model],
            "the model's files differ",
            "is refused: the worker's model has digest",
        ),
        (
            &["--join", "worker.join", "--model", "missing"],
            "no such folder",
            "exited with an error: missing: no such folder",
        ),
        (
            &["--coordinator", &address, "--ca", ca],
            "refuses this worker",
            "was refused: missing or wrong token",
        ),
        (
            &["--coordinator", &address],
            "give its CA certificate with --ca",
            "without TLS, this run only reports its status",
        ),
        (
            &["--coordinator", &address, "--ca", &other_ca],
            "invalid peer certificate",
            "the TLS handshake failed",
        ),
    ];
    for (arguments, on_worker, on_coordinator) in cases {
        assert_fails_with(&worker(&bench, arguments).output().unwrap(), on_worker);
        wait_for_warning(&bench, &mut up, on_coordinator);
    }
}

#[test]
fn this_machine_reads_the_status_without_credentials_and_can_do_no_more() {
    let bench = Bench::new();
    let mut up = open_run(&bench, &[]);
    let address = up.address();
    let shown = bench.run(&["status", "--json", "--coordinator", &address]);
    assert_eq!(shown.summary()["run_id"], status(&bench)["run_id"]);
    let stop = bench.run(&["control", "stop", "--coordinator", &address]);
    assert_eq!(stop.status, Some(1));
    assert!(
        stop.stderr.contains("only reports its status"),
        "{}",
        stop.stderr
    );
    // Killing the run would leave its processes writing to the folder that is removed below.
    up.signal("TERM");
    up.finish();

    // A user who has set a token wants it to be required.
    fs::write(bench.path("token"), bench.run(&["token", "--new"]).stdout).unwrap();
    fs::remove_dir_all(bench.path("runs/open")).unwrap();
    let mut up = open_run(&bench, &["--set", "cluster.token_file=token"]);
    let shown = bench.run(&["status", "--coordinator", &up.address()]);
    assert_eq!(shown.status, Some(1));
    assert!(
        shown.stderr.contains("use its join file"),
        "{}",
        shown.stderr
    );
}

/// Starts a coordinator without workers, and waits until it has written both join files.
fn open_coordinator(bench: &Bench, name: &str, more: &[&str]) -> Up {
    let operator_file = bench.path(&format!("runs/.credentials/{name}-operator.join"));
    let _ = fs::remove_file(&operator_file);
    let mut up = bench.coordinator_with(name, &[&["--join-file", "worker.join"], more].concat());
    up.wait("the join files", |_| operator_file.exists());
    up
}

#[test]
fn an_operator_needs_one_file_which_is_for_one_run() {
    let bench = Bench::new();
    let mut first = open_coordinator(&bench, "first", &[]);
    let same_port = format!("cluster.listen={}", first.address());
    let remote = Bench::new();
    let original = bench.path("runs/.credentials/first-operator.join");
    let mode = fs::metadata(&original).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    fs::copy(&original, remote.path("operator.join")).unwrap();

    // Clients without a join file verify the certificate by the address.
    let mut file: toml::Table = fs::read_to_string(original).unwrap().parse().unwrap();
    file.remove("server_name").unwrap();
    fs::write(remote.path("by-address.join"), file.to_string()).unwrap();
    for name in ["operator.join", "by-address.join"] {
        remote.run(&["status", "--json", "--join", name]).summary();
    }
    let mistaken = bench.run(&["status", "--join", "worker.join"]);
    assert!(mistaken.stderr.contains("this is a worker's join file"));
    let output = worker(&remote, &["--join", "operator.join"]).output();
    assert_fails_with(&output.unwrap(), "this is an operator's join file");

    let stop = || remote.run(&["control", "stop", "--join", "operator.join"]);
    assert_eq!(stop().status, Some(0));
    assert_eq!(
        first.finish().summary_of_stopped()["end"]["reason"],
        "operator"
    );
    let _second = open_coordinator(&bench, "second", &["--set", &same_port]);
    let refused = stop();
    assert_eq!(refused.status, Some(1));
    assert!(refused.stderr.contains("another run"), "{}", refused.stderr);
}

#[test]
fn a_resumed_run_keeps_the_port_of_its_join_file_unless_that_is_taken() {
    let bench = Bench::new();
    let port_of_run = |more: &[&str]| -> u16 {
        let mut up = open_coordinator(&bench, "open", more);
        let port = up.address().rsplit_once(':').unwrap().1.to_owned();
        let file = fs::read_to_string(bench.path("worker.join")).unwrap();
        assert!(file.contains(&format!(":{port}\"")), "{port}");
        up.signal("TERM");
        up.finish().summary_of_stopped();
        port.parse().unwrap()
    };
    let first = port_of_run(&[]);
    let with_default_address = ["--resume", "--set", "cluster.listen=127.0.0.1:7461"];
    assert_eq!(port_of_run(&with_default_address), first);
    let _taken = std::net::TcpListener::bind(("127.0.0.1", first)).unwrap();
    assert_ne!(port_of_run(&with_default_address), first);
}

#[test]
fn a_join_file_replaces_no_other_file_and_a_damaged_one_is_named() {
    let bench = Bench::new();
    let config = fs::read(bench.path("run.toml")).unwrap();
    let ended = bench.up("open", &["--join-file", "run.toml"]).finish();
    assert!(
        ended.stderr.contains("is not a join file"),
        "{}",
        ended.stderr
    );
    assert!(fs::read(bench.path("run.toml")).unwrap() == config);
    let output = worker(&bench, &["--join", "run.toml"]).output().unwrap();
    assert_fails_with(&output, "run.toml: not a join file");
}

#[test]
fn a_worker_waits_for_a_coordinator_as_long_as_it_is_told_to() {
    let bench = Bench::new();
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = closed.local_addr().unwrap().to_string();
    drop(closed);
    let arguments = ["--coordinator", &address, "--reconnect-timeout", "0"];
    let output = worker(&bench, &arguments).output().unwrap();
    assert_fails_with(&output, "for 0 s");
}

/// A client without a certificate. It prints the status of a request, given a port, a path and a token.
const HTTPS_CLIENT: &str = "
import http.client, ssl, sys
context = ssl.create_default_context(cafile='certs/ca.pem')
connection = http.client.HTTPSConnection('localhost', int(sys.argv[1]), context=context, timeout=60)
headers = {'authorization': 'Bearer ' + sys.argv[3]} if sys.argv[3] else {}
connection.request('GET', sys.argv[2], headers=headers)
print(connection.getresponse().status, end='')
";

fn http_status(bench: &Bench, port: u16, path: &str, token: &str) -> String {
    let mut python = Command::new("python3");
    python.current_dir(bench.path(""));
    python.args(["-c", HTTPS_CLIENT, &port.to_string(), path, token]);
    let output = python.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn with_mutual_tls_the_join_file_has_a_certificate_and_the_dashboard_needs_none() {
    let bench = Bench::new();
    let print = |arguments: &[&str]| {
        let output = tina().current_dir(bench.path("")).args(arguments).output();
        String::from_utf8(output.unwrap().stdout)
            .unwrap()
            .trim()
            .to_owned()
    };
    print(&["certs"]);
    fs::write(bench.path("token"), print(&["token", "--new"])).unwrap();
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = free.local_addr().unwrap().port();
    drop(free);
    let settings = [
        "cluster.token_file=token",
        "cluster.tls_cert=certs/coordinator.pem",
        "cluster.tls_key=certs/coordinator.key",
        "cluster.tls_ca=certs/ca.pem",
        "cluster.tls_client_ca=certs/ca.pem",
        &format!("cluster.dashboard_port={port}"),
    ];
    let arguments: Vec<&str> = settings.iter().flat_map(|one| ["--set", one]).collect();
    let mut up = open_run(&bench, &arguments);
    let _worker = bench.spawn_role(worker(&bench, &["--join", "worker.join", "--id", "w"]));
    wait_for_tokens(&bench, &mut up, "w");

    let token = |role| print(&["token", "--role", role, "--token-file", "token"]);
    for (path, token, expected) in [
        ("healthz", String::new(), "200"),
        ("metrics", token("reader"), "200"),
        ("metrics", String::new(), "401"),
        ("metrics", token("worker"), "403"),
    ] {
        let status = http_status(&bench, port, &format!("/{path}"), &token);
        assert_eq!(status, expected, "{path}");
    }
}

#[test]
fn a_chosen_loopback_address_is_kept_for_tunnels() {
    let bench = Bench::new();
    let _up = open_coordinator(&bench, "open", &[]);
    let config = fs::read_to_string(bench.path("runs/open/config.toml")).unwrap();
    assert!(!config.contains("0.0.0.0"), "{config}");
    let file = fs::read_to_string(bench.path("worker.join")).unwrap();
    assert!(file.contains("127.0.0.1:"), "{file}");
}
