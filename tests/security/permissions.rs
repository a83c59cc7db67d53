//! Calls every gRPC method and HTTP route with every role, and compares who gets in with
//! `permissions.txt`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    process::Command,
};

use prost::Message as _;
use tina_base::Role;
use tina_net::{
    auth::role_token,
    client::{ClientOptions, connect},
};
use tina_test_support::python_or_skip;
use tonic::{
    Code, Status,
    body::Body,
    codegen::{Service as _, http::Request},
};

use crate::fixtures::{Bench, ENDLESS, Server, Up, send, tina};

const SECRET: &str = "the-secret-of-this-cluster";
/// With this setting, a server logs each route that it has.
const LOG_ROUTES: (&str, &str) = ("TINA_LOG", "tina_net::http=debug");

/// Maps each path to those who may use it.
type Permissions = BTreeMap<String, String>;

fn listed(servers: &[&str]) -> Permissions {
    let mut permissions = Permissions::new();
    let mut is_wanted = false;
    for line in include_str!("permissions.txt").lines() {
        if let Some(server) = line.strip_prefix('[') {
            is_wanted = servers.contains(&server.trim_end_matches(']'));
        } else if is_wanted && let Some((path, roles)) = line.split_once(' ') {
            permissions.insert(path.to_owned(), roles.trim().to_owned());
        }
    }
    permissions
}

/// Tries no token, and then the token of each role.
fn admitted(secret: &str, mut is_admitted: impl FnMut(Option<&str>) -> bool) -> String {
    if is_admitted(None) {
        return "anyone".to_owned();
    }
    let mut roles = Vec::from(Role::ALL);
    roles.retain(|role| is_admitted(Some(&role_token(secret, *role))));
    Vec::from_iter(roles.into_iter().map(Role::as_str)).join(" ")
}

/// Each placeholder becomes `r`, which is also the run's name. No body is valid, so nothing changes.
fn admitted_over_http(address: &str, secret: &str, route: &str) -> String {
    let parts = route.split('/');
    let parts = parts.map(|part| if part.starts_with('{') { "r" } else { part });
    let path = Vec::from_iter(parts).join("/");

    let by_method = ["GET", "POST", "PUT", "DELETE"].map(|method| {
        admitted(secret, |token| {
            let header = token.map(|token| format!("Authorization: Bearer {token}\r\n"));
            let answer = send(
                address,
                &format!("{method} {path}"),
                &header.unwrap_or_default(),
                &[],
            );
            // A download's signature is checked after the permission.
            ![401, 403].contains(&answer.status) || answer.text().contains("expired")
        })
    });
    assert!(
        by_method.iter().all(|roles| *roles == by_method[0]),
        "{route}: {by_method:?}"
    );
    by_method[0].clone()
}

/// The calls have no message, so nothing changes.
fn admitted_over_grpc(url: &str, path: &str) -> String {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let options = ClientOptions {
        url: url.to_owned(),
        ..ClientOptions::default()
    };
    admitted(SECRET, |token| {
        let mut request = Request::post(path).header("content-type", "application/grpc");
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let response = runtime.block_on(async {
            let mut channel = connect(&options).await.unwrap();
            std::future::poll_fn(|context| channel.poll_ready(context))
                .await
                .unwrap();
            channel
                .call(request.body(Body::empty()).unwrap())
                .await
                .unwrap()
        });
        let code = Status::from_header_map(response.headers()).map(|status| status.code());
        assert_ne!(code, Some(Code::Unimplemented), "{path}");
        !matches!(code, Some(Code::Unauthenticated | Code::PermissionDenied))
    })
}

fn logged_routes(log: &str) -> BTreeSet<String> {
    let paths = log
        .lines()
        .filter_map(|line| line.split_once("route path=\"")?.1.split('"').next());
    paths.map(str::to_owned).collect()
}

fn assert_http_routes(address: &str, secret: &str, log: &str, servers: &[&str]) {
    let routes = logged_routes(log).into_iter();
    let found = routes.map(|route| (route.clone(), admitted_over_http(address, secret, &route)));
    assert_eq!(Permissions::from_iter(found), listed(servers));
}

/// Starts a server, and returns it with what it has logged until it listens.
fn serve(bench: &Bench, arguments: &[&str]) -> (Server, String) {
    let log = bench.path("server.log");
    let mut command = tina();
    command
        .current_dir(bench.path("."))
        .args(arguments)
        .args(["--listen", "127.0.0.1:0"])
        .envs([("TINA_TOKEN", SECRET), LOG_ROUTES])
        .stderr(File::create(&log).unwrap());
    (Server::spawn(command), fs::read_to_string(log).unwrap())
}

fn read_when_written(up: &mut Up, bench: &Bench, file: &str) -> String {
    let mut text = String::new();
    up.wait(file, |_| {
        text = fs::read_to_string(bench.path(file)).unwrap_or_default();
        text.ends_with('\n')
    });
    text.trim().to_owned()
}

/// Lists the methods of the API's own services. Only the names of a descriptor are decoded.
fn grpc_methods() -> BTreeSet<String> {
    #[derive(prost::Message)]
    struct Files(#[prost(message, repeated, tag = "1")] Vec<FileServices>);
    #[derive(prost::Message)]
    struct FileServices(#[prost(message, repeated, tag = "6")] Vec<NamedService>);
    #[derive(prost::Message)]
    struct NamedService(
        #[prost(string, tag = "1")] String,
        #[prost(message, repeated, tag = "2")] Vec<Method>,
    );
    #[derive(prost::Message)]
    struct Method(#[prost(string, tag = "1")] String);

    let files = Files::decode(tina_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut paths = BTreeSet::new();
    for NamedService(service, methods) in files.0.into_iter().flat_map(|file| file.0) {
        paths.extend(
            methods
                .iter()
                .map(|method| format!("/tina.v1.{service}/{}", method.0)),
        );
    }
    paths
}

fn walk_grpc_methods(bench: &Bench) {
    let all = listed(&["coordinator", "learner"]);
    let own = all.keys().filter(|path| path.starts_with("/tina."));
    assert_eq!(BTreeSet::from_iter(own.cloned()), grpc_methods());

    let options = [ENDLESS[0], ENDLESS[1], "--set=learner.ranks=2"];
    let mut up = bench.up_with("cluster", &options, &[("TINA_TOKEN", SECRET)]);
    let coordinator = up.address();
    let learner = read_when_written(&mut up, bench, "runs/cluster/learner.addr");
    for (server, url) in [("coordinator", coordinator), ("learner", learner)] {
        for (path, roles) in listed(&[server]) {
            assert_eq!(admitted_over_grpc(&url, &path), roles, "{path}");
        }
    }
    assert!(!up.has_ended());
}

fn walk_servers_of_a_run(bench: &Bench) {
    bench.up("r", &["--set=run.steps=1"]).finish().summary();
    for (command, servers) in [
        (["serve", "r"], &["serve", "dashboard"][..]),
        (["tinker", "model"], &["tinker"]),
    ] {
        let (server, log) = serve(bench, &command);
        assert_http_routes(&server.address, SECRET, &log, servers);
    }

    let (show, log) = serve(bench, &["show"]);
    assert_http_routes(&show.address, SECRET, &log, &["show", "dashboard"]);
    for (route, roles) in listed(&["serve"]) {
        if route.starts_with("/v1/") && roles != "anyone" {
            // The second form must not get around the first's permission.
            for route in [route.clone(), route.replacen("/v1/f", "/v1/%66", 1)] {
                let found = admitted_over_http(&show.address, SECRET, &format!("/runs/r{route}"));
                assert_eq!(found, roles, "{route}");
            }
        }
    }
}

fn walk_the_server_of_an_environment(bench: &Bench) {
    let program = "import os, sys\nwith open('api', 'w') as file:\n    \
                   print(os.environ['OPENAI_BASE_URL'], os.environ['OPENAI_API_KEY'], file=file)\n\
                   sys.stdin.read()\n";
    fs::write(bench.path("wait.py"), program).unwrap();
    let config = "run.name = 'e'\nmodel.source = 'model'\ndata = {source = 'problems.jsonl', held_out = 4}\n\
                  environment = {command = ['python3', 'wait.py'], processes = 1, max_tokens = 128}\n";
    fs::write(bench.path("wait.toml"), config).unwrap();

    // The shell sends the log to a file, which can be read while the command runs.
    let mut play = crate::fixtures::with_gpus(Command::new("sh"));
    play.current_dir(bench.path("."))
        .args(["-c", "exec \"$0\" play wait.toml --episodes=1 2> play.log"])
        .arg(crate::fixtures::program())
        .envs([LOG_ROUTES]);
    let mut play = Bench::launch(play, bench.path("."));
    let api = read_when_written(&mut play, bench, "api");
    let (url, key) = api.split_once(' ').unwrap();
    let log = fs::read_to_string(bench.path("play.log")).unwrap();
    assert_http_routes(url.split('/').nth(2).unwrap(), key, &log, &["environment"]);
}

#[test]
fn each_method_and_route_admits_exactly_the_listed_roles() {
    let bench = Bench::new();
    walk_grpc_methods(&bench);
    walk_servers_of_a_run(&bench);
    if python_or_skip() {
        walk_the_server_of_an_environment(&bench);
    }
}
