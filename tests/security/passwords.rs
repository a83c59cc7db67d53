//! Tests that no command prints or logs the password of a URL.

use std::fs;

use tina_test_support::http::{MockServer, Response};

use crate::fixtures::{Bench, Ended, tina};

const PASSWORD: &str = "hunter2pw";

#[test]
fn no_message_has_the_password_of_a_url() {
    let bench = Bench::new();
    let server = MockServer::start(|_| Response::new(400));
    let url = server.url().replace("://", &format!("://bob:{PASSWORD}@"));
    let sets = ["--set=run.steps=1", "--set=reward=[{kind='accuracy'}]"];
    bench.up("r", &sets).finish().summary();

    let judge = format!("reward=[{{kind='llm_judge',url='{url}',model='m',criteria=['kind']}}]");
    let up = "up run.toml --overwrite --set run.name=s --set run.steps=1";
    for line in [
        "doctor --model hf:org/model".to_owned(),
        format!("{up} --set model.source=hf:org/model"),
        format!("{up} --set data.source=hf:org/data:train.jsonl"),
        format!("{up} --set teacher.url={url}"),
        format!("{up} --set teacher.url=ftp://bob:{PASSWORD}@host"),
        format!("{up} --set run.max_reward_outage_s=1 --set {judge}"),
        format!("{up} --set run.store=s3://bucket/runs"),
        format!("up run.toml --resume --set run.name=r --set {judge}"),
        format!("check run.toml --set run.name=s --set {judge}"),
        format!("check run.toml --set run.name=s --json --set {judge}"),
        format!("eval r --against {url}"),
        "export r --out pushed --push me/model".to_owned(),
    ] {
        let mut command = tina();
        command.current_dir(bench.path(".")).args(line.split(' '));
        command
            .env_remove("HF_HUB_OFFLINE")
            .env("HF_HOME", bench.path("hf"));
        command.envs([("HF_ENDPOINT", &url), ("AWS_ENDPOINT_URL", &url)]);
        command.envs(
            ["HF_TOKEN", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "x")),
        );
        let Ended { stdout, stderr, .. } = Ended::wait_for(&mut command);

        let files = ["error.txt", "warnings.txt", "logs/coordinator.log"];
        let files = files.map(|file| fs::read_to_string(bench.path("runs/s").join(file)));
        let text = stdout + &stderr + &String::from_iter(files.into_iter().flatten());
        assert!(!text.contains(PASSWORD), "{line}: {text}");
        assert!(text.contains("://***@"), "{line}: {text}");
    }
}
