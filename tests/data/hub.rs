//! Tests datasets on a mock Hub.

use std::fs;

use tina_test_support::http::{MockServer, Response};

use crate::fixtures::{Bench, hub, tina};

/// Returns all that `tina data` prints for a path in a repository.
fn describe(bench: &Bench, endpoint: &str, path: &str) -> String {
    let mut command = tina();
    command.current_dir(bench.path("")).env_clear();
    command
        .env("HOME", bench.path("home"))
        .env("HF_ENDPOINT", endpoint);
    command.args(["data", "run.toml", "--set=run.name=r"]);
    let output = command
        .arg(format!("--set=data.source=hf:a/b:{path}"))
        .output()
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn unread_shards_get_a_warning_whose_range_reads_them_all() {
    let bench = Bench::new();
    let commit = "1".repeat(40);
    let folder = bench.path("hub").join(&commit);
    fs::create_dir_all(&folder).unwrap();
    fs::write(bench.path("hub/main"), commit).unwrap();
    let endpoint = hub::start(bench.path("hub"));

    for name in ["N.jsonl", "train-N-of-0003.jsonl"] {
        for shard in 0..3 {
            let row = |at| format!("{{\"question\": \"say {shard} {at}\", \"answer\": {at}}}\n");
            let file = folder.join(name.replace('N', &format!("000{shard}")));
            fs::write(file, (0..10).map(row).collect::<String>()).unwrap();
        }
        let range = name.replace('N', "{0000..}");
        let part = describe(&bench, &endpoint, &name.replace('N', "0000"));
        assert!(
            part.contains(&format!("write the path as {range}")),
            "{part}"
        );
        let whole = describe(&bench, &endpoint, &range);
        assert!(
            whole.contains("26 to train on") && !whole.contains("only a part"),
            "{whole}"
        );
    }
}

#[test]
fn a_refusal_blames_no_token_if_none_was_sent() {
    let server = MockServer::start(|_| Response::new(403));
    let printed = describe(&Bench::new(), &server.url(), "a.jsonl");
    assert!(printed.contains("no valid token was found"), "{printed}");
}
