//! Tests the dashboard's HTTP server.

use tina_base::Role;
use tina_dashboard::{Runs, serve};
use tina_net::{auth::role_token, listener::ListenOptions};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::fake_run::FakeRun;

/// Sends a GET request, and returns the response's status and body.
pub(crate) async fn get(url: &str, path: &str, headers: &str) -> (u16, String) {
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    let host = if headers.contains("Host:") {
        String::new()
    } else {
        format!("Host: {address}\r\n")
    };
    let request = format!("GET {path} HTTP/1.1\r\n{host}{headers}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), body.to_owned())
}

#[tokio::test]
async fn the_dashboard_is_served_even_if_its_port_is_taken() {
    let run = FakeRun::begin((1, 1));
    run.flush().await;
    let runs = || Runs::open(run.folder.path()).unwrap();
    let (url, _) = serve(runs(), &ListenOptions::default(), None)
        .await
        .unwrap();
    let (status, page) = get(&url, "/", "").await;
    assert!(status == 200 && page.contains("<title>Tina</title>") && page.contains("uPlot"));
    assert!(
        !page.contains("src=") && !page.contains("@import"),
        "the dashboard must be self-contained"
    );
    let (status, runs_there) = get(&url, "/data/runs", "").await;
    assert!(
        status == 200 && runs_there.contains("\"running\""),
        "{runs_there}"
    );
    assert_eq!(get(&url, "/data/run/none/0", "").await.0, 404);
    assert_eq!(get(&url, "/other", "").await.0, 404);
    // Metrics are only available if the coordinator runs in the same process.
    assert_eq!(get(&url, "/metrics", "").await.0, 404);
    assert_eq!(get(&url, "/healthz", "").await, (200, "ok\n".to_owned()));
    // A foreign Host header is rejected, which prevents DNS rebinding.
    assert_eq!(
        get(&url, "/data/runs", "Host: evil.example\r\n").await.0,
        403
    );

    let address = url.strip_prefix("http://").unwrap().to_owned();
    let taken = ListenOptions {
        address,
        ..ListenOptions::default()
    };
    let (other, _) = serve(runs(), &taken, None).await.unwrap();
    assert_ne!(other, url);
    assert_eq!(get(&other, "/data/runs", "").await.0, 200);
}

#[tokio::test]
async fn with_a_token_the_data_is_for_readers() {
    let run = FakeRun::begin((1, 1));
    run.flush().await;
    let runs = Runs::open(run.folder.path()).unwrap();
    let (url, _) = serve(runs, &ListenOptions::default(), Some("s3cret"))
        .await
        .unwrap();
    assert_eq!(get(&url, "/", "").await.0, 200);
    let with = |token: &str| format!("Authorization: Bearer {token}\r\n");
    assert_eq!(get(&url, "/data/runs", "").await.0, 401);
    assert_eq!(get(&url, "/data/runs", &with("wrong")).await.0, 401);
    assert_eq!(
        get(
            &url,
            "/data/runs",
            &with(&role_token("s3cret", Role::Worker))
        )
        .await
        .0,
        403
    );
    assert_eq!(
        get(
            &url,
            "/data/runs",
            &with(&role_token("s3cret", Role::Reader))
        )
        .await
        .0,
        200
    );
    // Listening beyond loopback requires TLS and a token, as on every other port.
    let open = ListenOptions {
        address: "0.0.0.0:0".into(),
        ..ListenOptions::default()
    };
    let runs = Runs::open(run.folder.path()).unwrap();
    assert!(serve(runs, &open, None).await.is_err());
}
