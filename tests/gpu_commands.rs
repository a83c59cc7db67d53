//! The GPU commands of docs/gpu.md and docs/scaling.md, typed into a shell as they stand there, on a machine with emulated
//! GPUs: a renamed flag, key or file fails here. What a test adds is settings that make a run small.
//!
//! Those of `tina-bench` run in `bench/tests/gpu.rs`.

use std::{env, fs, os::unix::fs::symlink, path::Path, process::Command};

use serde_json::Value;

use crate::support::{Bench, FOR_GPUS, Up, on_two_gpus};

const SCALING_PAGE: &str = include_str!("../docs/scaling.md");
const GPU_PAGE: &str = include_str!("../docs/gpu.md");

/// Settings of a run with a tiny model, which learns although all its answers are wrong.
const SMALL: &str = "--set model.source=$PWD/model --set eval.problems=0 --set data.held_out=4 \
    --set data.system_prompt= --set sampling.max_tokens=4 --set algorithm.prompts_per_step=2 \
    --set algorithm.completions_per_prompt=2 --set algorithm.kl_beta=0.01 --set lora.rank=4 --set cluster.listen=127.0.0.1:0";

/// The commands of `tina` with these words that a page has, in blocks of code or between backticks.
fn commands<'a>(page: &'a str, words: &str) -> Vec<&'a str> {
    let code = page.split('`').skip(1).step_by(2).flat_map(str::lines);
    let commands = code.filter(|line| {
        let line = line.strip_prefix("target/release/").unwrap_or(line);
        line.starts_with("tina ") && line.contains(words)
    });
    let without_comment = |line: &'a str| line.split("  #").next().unwrap_or(line);
    let found: Vec<_> = commands.map(without_comment).collect();
    assert!(!found.is_empty(), "no command with `{words}`");
    found
}

/// A folder with what a person who has built Tina has in the repository's, and a file of problems.
fn repository() -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    // The recipes' chat template begins with such a token.
    let tokenizer = bench.path("model/tokenizer_config.json");
    let text = fs::read_to_string(&tokenizer).unwrap();
    let mut config: Value = serde_json::from_str(&text).unwrap();
    config["bos_token"] = "<|im_start|>".into();
    fs::write(&tokenizer, config.to_string()).unwrap();
    let problems = (0..24).map(|n| format!("{{\"problem\": \"say {n}\", \"answer\": \"{n}\"}}\n"));
    fs::write(bench.path("problems.jsonl"), problems.collect::<String>()).unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    symlink(root.join("deploy"), bench.path("deploy")).unwrap();
    fs::create_dir_all(bench.path("target/release")).unwrap();
    let program = bench.path("target/release/tina");
    symlink(env!("CARGO_BIN_EXE_tina"), program).unwrap();
    bench
}

/// The command line, to be run by a shell in the bench's folder.
fn typed(bench: &Bench, line: &str) -> Command {
    let mut shell = on_two_gpus(Command::new("sh"));
    let path = env::var("PATH").unwrap_or_default();
    shell
        .current_dir(bench.path(""))
        .env("PATH", format!("target/release:{path}"))
        .args(["-c", &format!("exec {line}")]);
    shell
}

/// Starts a small run of this name by the command line.
fn start(bench: &Bench, line: &str, name: &str, steps: u64) -> Up {
    let line = format!("{line} {SMALL} --set run.name={name} --set run.steps={steps}");
    println!("{line}");
    Bench::launch(typed(bench, &line), bench.path("runs").join(name))
}

#[test]
fn runs_on_gpus_start_as_documented() {
    let bench = repository();
    let commands = commands(GPU_PAGE, "up deploy/");
    assert_eq!(commands.len(), 3);
    for (number, command) in commands.into_iter().enumerate() {
        let name = format!("run-{number}");
        start(&bench, command, &name, 1).finish().summary();
        let learned = bench.steps(&name)[0].learner.unwrap();
        assert!(learned.tokens_trained > 0);
        // Workers and learner compute alike only where both are on GPUs.
        assert_eq!(learned.logprob_diff_max, 0.0);
    }
    bench.assert_no_gpu_faults();
}

#[test]
fn roles_join_a_coordinator_as_documented() {
    let bench = repository();
    let mut up = start(
        &bench,
        "tina coordinator deploy/quickstart.toml",
        "joined",
        1,
    );
    let address = up.address();
    let roles = commands(SCALING_PAGE, "--coordinator HOST:7461");
    assert_eq!(roles.len(), 2);
    let roles = roles.into_iter().map(|command| {
        let command = command.replace("HOST:7461", &address);
        bench.spawn_role(typed(&bench, &command))
    });
    let _roles: Vec<_> = roles.collect();
    up.finish().summary();
    // A driver compiles the kernels for 10 s when a process opens its first GPU, and again if it was closed meanwhile.
    let log = bench.joined_log();
    assert_eq!(log.matches("GPU kernels loaded").count(), 1, "{log}");
    bench.assert_no_gpu_faults();
}

#[test]
fn a_rank_joins_a_learner_as_documented() {
    let bench = repository();
    for line in [
        "tina certs --out certs",
        "tina token --new > token",
        "cp certs/ca.pem .",
    ] {
        let done = typed(&bench, line).output().unwrap();
        assert!(done.status.success(), "{line}: {done:?}");
    }
    // On this machine, at any free port, with two passes a step, and until the rank has done its share.
    let up = commands(SCALING_PAGE, "up CONFIG --set learner.ranks=2")[0]
        .replace("CONFIG", "deploy/quickstart.toml")
        .replace("10.0.0.1:7462", "127.0.0.1:0");
    let secured = "--set cluster.token_file=$PWD/token --set cluster.tls_cert=$PWD/certs/coordinator.pem \
        --set cluster.tls_key=$PWD/certs/coordinator.key --set cluster.tls_ca=$PWD/ca.pem \
        --set learner.device=cuda:0 --set learner.micro_batch_tokens=32 --set run.max_steps_without_signal=0";
    let mut up = start(&bench, &format!("{up} {secured}"), "ranks", 1_000_000);
    let mut address = String::new();
    up.wait("the learner's address", |_| {
        let file = bench.path("runs/ranks/learner.addr");
        address = fs::read_to_string(file).unwrap_or_default();
        !address.is_empty()
    });
    let rank =
        commands(SCALING_PAGE, "learner-rank")[0].replace("https://10.0.0.1:7462", address.trim());
    let _rank = bench.spawn_role(typed(&bench, &rank));
    up.wait("a gradient's share", |_| {
        bench.joined_log().contains("share of a gradient is done")
    });
    let stop = typed(&bench, "tina control stop runs/ranks").output();
    assert!(stop.unwrap().status.success());
    up.finish().summary_of_stopped();
    bench.assert_no_gpu_faults();
}
