//! Runs the GPU commands of the README and the docs in a shell, as written. A renamed flag, key or
//! file fails here. The tests only append settings that make a run small.
//!
//! The `tina-bench` commands are tested in `bench/tests/gpu.rs`.

use std::{env, fs, os::unix::fs::symlink, process::Command};

use super::fixtures::prepare_for_recipes;
use crate::fixtures::{Bench, FOR_GPUS, Up, checkout, program, with_gpus};

const SCALING_PAGE: &str = include_str!("../../docs/scaling.md");
const README: &str = include_str!("../../README.md");
const LOCAL_CLUSTER_PAGE: &str = include_str!("../../docs/local-cluster.md");
const GPU_PAGE: &str = include_str!("../../docs/gpu.md");

/// Settings for a small run with a tiny model. The KL penalty keeps it training although all its
/// answers are incorrect.
pub(super) const SMALL: &str = "--set model.source=$PWD/model --set eval.examples=0 --set data.held_out=4 \
    --set data.system_prompt= --set sampling.max_tokens=4 --set algorithm.prompts_per_step=2 \
    --set algorithm.completions_per_prompt=2 --set algorithm.kl_beta=0.01 --set lora.rank=4 --set cluster.listen=127.0.0.1:0";

/// Returns the `tina` commands in a documentation page's code blocks and inline code that contain
/// `words`.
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

/// Returns a folder that resembles the repository after a build, plus a dataset.
pub(super) fn repository() -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    prepare_for_recipes(&bench);
    symlink(checkout().join("deploy"), bench.path("deploy")).unwrap();
    fs::create_dir_all(bench.path("target/release")).unwrap();
    symlink(program(), bench.path("target/release/tina")).unwrap();
    bench
}

/// Builds a command that runs `line` in a shell in the test folder.
fn typed(bench: &Bench, line: &str) -> Command {
    let mut shell = with_gpus(Command::new("sh"));
    let path = env::var("PATH").unwrap_or_default();
    shell
        .current_dir(bench.path(""))
        .env("PATH", format!("target/release:{path}"))
        .args(["-c", &format!("exec {line}")]);
    shell
}

/// Starts a small run called `name` with the given command line.
fn start(bench: &Bench, line: &str, name: &str, steps: u64) -> Up {
    let line = format!("{line} {SMALL} --set run.name={name} --set run.steps={steps}");
    println!("{line}");
    Bench::launch(typed(bench, &line), bench.path("runs").join(name))
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_runs_on_gpus_start_as_documented() {
    let bench = repository();
    let commands = commands(GPU_PAGE, "up deploy/");
    assert_eq!(commands.len(), 3);
    for (number, command) in commands.into_iter().enumerate() {
        let name = format!("run-{number}");
        start(&bench, command, &name, 1).finish().summary();
        let learned = bench.steps(&name)[0].learner.unwrap();
        assert!(learned.tokens_trained() > 0);
        // The workers' and the learner's log-probs match exactly only if both run on GPUs.
        assert_eq!(learned.logprob_diff_max(), 0.0);
    }
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_workers_sample_on_two_gpus_as_documented() {
    let local_cluster = commands(LOCAL_CLUSTER_PAGE, "cuda:1");
    assert_eq!(commands(README, "cuda:1"), local_cluster);
    let two_gpus = commands(SCALING_PAGE, "up deploy/two-gpus.toml");
    let bench = repository();
    for (name, command) in [("local", local_cluster[0]), ("paper", two_gpus[0])] {
        // Each worker samples one sequence at a time, so the step's four completions are spread
        // over both workers.
        let command = format!(
            "{command} --set rollout.slots=1 --set rollout.max_slots=1 --set run.max_steps_without_signal=0"
        );
        let mut up = start(&bench, &command, name, 1_000_000);
        let status = up.wait_for("a step that both workers sampled", |status| {
            status.tail.iter().any(|step| step.workers.len() == 2)
        });
        let mut devices: Vec<_> = status
            .workers
            .into_iter()
            .map(|worker| worker.device.unwrap().device)
            .collect();
        devices.sort();
        assert_eq!(devices, ["cuda:0", "cuda:1"]);

        // In the paper's layout, the retired worker shares the process of a rank that must go on.
        let scale = commands(README, "control scale")[0].replace("local-gpus", name);
        let scaled = typed(&bench, &scale).output().unwrap();
        assert!(scaled.status.success(), "{scaled:?}");
        up.wait_for("a step that one worker sampled", |now| {
            now.step > status.step + 1 && now.tail.last().unwrap().workers.len() == 1
        });
        let stop = typed(&bench, &format!("tina control stop runs/{name}")).output();
        assert!(stop.unwrap().status.success());
        up.finish().summary_of_stopped();
    }
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_walkthrough_of_the_cluster_passes_with_gpus() {
    let bench = repository();
    let up = commands(LOCAL_CLUSTER_PAGE, "cuda:1")[0];
    let up = format!(
        "{up} --set rollout.slots=1 --set rollout.max_slots=1 --set run.max_steps_without_signal=0"
    );
    let mut up = start(&bench, &up, "local-cluster", 1_000_000);
    up.wait_for_step(1);
    let address = up.address();
    let documented =
        |words: &str| commands(LOCAL_CLUSTER_PAGE, words)[0].replace("127.0.0.1:7461", &address);
    let output_of = |line: &str| {
        let output = typed(&bench, line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    let join = documented("--id extra").replace("--device cpu", "--device cuda:1");
    let extra = bench.spawn_role(typed(&bench, &join));
    up.wait_for("tokens from all three workers", |status| {
        status
            .workers
            .iter()
            .filter(|worker| worker.tokens_total > 0)
            .count()
            == 3
    });
    let shown = output_of(&documented("status --coordinator"));
    assert!(
        ["cuda:0", "cuda:1", "extra"]
            .iter()
            .all(|word| shown.contains(word)),
        "{shown}"
    );

    extra.signal("TERM");
    let status = up.wait_for("a departure", |status| {
        status.workers.iter().any(|worker| worker.state == "left")
    });
    up.wait_for_step(status.step + 1);
    output_of("tina control stop runs/local-cluster");
    up.finish().summary_of_stopped();
    assert!(output_of(&documented("status runs/local-cluster")).contains("stopped"));
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_two_pipelined_gpus_survive_the_loss_of_either_process() {
    let bench = repository();
    let command = commands(SCALING_PAGE, "up deploy/two-gpus.toml")[0];
    // The GPUs are in exclusive-process mode, and each new process finds them busy at first.
    let exclusive = "env TINA_GPU_EMULATOR_COMPUTE_MODE=3 TINA_GPU_EMULATOR_BUSY=2 TINA_GPU_EMULATOR_CARD=$PWD/card";
    // Each sequence is a micro-batch, so that both ranks have work in every step.
    let command = format!(
        "{exclusive} {command} --set learner.micro_batch_tokens=16 --set run.max_steps_without_signal=0"
    );
    let mut up = start(&bench, &command, "paper", 1_000_000);
    let shares = || {
        let log = fs::read_to_string(bench.path("runs/paper/logs/learner-rank-1.log"));
        log.unwrap_or_default()
            .matches("share of a gradient")
            .count()
    };

    for victim in [Some("learner-rank"), Some("learner"), None] {
        let (step, earlier_shares) = (up.wait_for_step(1).step, shares());
        up.wait_for("both ranks and both workers at work", |status| {
            let mut later_steps = status.tail.iter().filter(|record| record.step > step + 1);
            later_steps.any(|record| record.workers.len() == 2) && shares() > earlier_shares
        });
        let processes =
            ["learner", "learner-rank", "rollout-worker"].map(|role| up.pids(role).len());
        assert_eq!(processes, [1, 1, 0]);
        if let Some(role) = victim {
            up.kill(role);
            up.wait_for_step(step + 1);
        }
    }

    up.signal("INT");
    up.finish().summary_of_stopped();
    let groups = bench.consumed("paper");
    assert_eq!(groups.len(), 2 * bench.steps("paper").len());
    assert!(groups.iter().all(|(_, _, completions)| *completions == 2));
    assert!((1..=4).contains(&bench.staleness("paper")));
    bench.assert_no_gpu_faults();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_config_for_two_gpus_runs_on_any_gpu_with_the_device_option_alone() {
    let bench = repository();
    let line = format!(
        "tina up deploy/two-gpus.toml --device cuda:0 --json --set data.source=problems.jsonl {SMALL} --set run.steps=1"
    );
    let shell = typed(&bench, &line);
    let ended = Bench::launch(shell, bench.path("runs/two-gpus")).finish();
    assert_eq!(ended.summary()["steps"], 1);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_any_model_trains_on_two_gpus_in_its_own_format() {
    let bench = repository();
    let command = commands(SCALING_PAGE, "up deploy/any-model-two-gpus.toml")[0];
    let ended = start(&bench, &format!("{command} --json"), "any", 2).finish();
    assert_eq!(ended.summary()["steps"], 2);
    assert!(!ended.stderr.contains("doesn't fit"), "{}", ended.stderr);
    bench.assert_no_gpu_faults();
}

#[test]
fn roles_join_a_coordinator_as_documented_on_any_gpu() {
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
    // The driver spends 10 s compiling kernels whenever a process opens its first GPU, so the GPU
    // must be opened only once.
    let log = bench.joined_log();
    assert_eq!(log.matches("GPU kernels loaded").count(), 1, "{log}");
    bench.assert_no_gpu_faults();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_rank_joins_a_learner_as_documented_on_any_gpu() {
    let bench = repository();
    for line in [
        "tina certs --out certs",
        "tina token --new > token",
        "cp certs/ca.pem .",
    ] {
        let done = typed(&bench, line).output().unwrap();
        assert!(done.status.success(), "{line}: {done:?}");
    }
    // Adapt the command to run locally on a free port, with two micro-batches per step, until the
    // second rank has contributed a gradient.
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

/// Runs `tina COMMAND run.toml OPTIONS` in a test that has one GPU, and returns its error.
fn error_with_one_gpu(bench: &Bench, command: &str, options: &str) -> String {
    let mut shell = typed(
        bench,
        &format!("tina {command} run.toml --set run.name=gpu {options}"),
    );
    let output = shell.output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{error}");
    error
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_missing_second_gpu_is_reported_once_before_anything_starts_on_any_gpu() {
    let bench = repository();
    let workers = "--set \"rollout.workers=[{device='cuda:0'}, {device='cuda:1'}]\"";
    let ranks = "--device cuda:0 --set learner.ranks=2";
    let listed_ranks = "--set learner.ranks=2 --set \"learner.rank_devices=['cuda:1']\"";
    for (command, options, key) in [
        ("up", "--device cuda:1", "learner.device"),
        ("up", workers, "rollout.workers.1.device"),
        ("up", ranks, "learner.ranks: rank 1"),
        ("up", listed_ranks, "learner.rank_devices.0"),
        ("eval", workers, "rollout.workers.1.device"),
        ("try", "--device cuda:1", "rollout.workers.0.device"),
    ] {
        // The error must name the GPU and not the missing model. That proves that the GPU is
        // checked before any download starts.
        let options = format!("{options} --set model.source=$PWD/no-model");
        let error = error_with_one_gpu(&bench, command, &options);
        assert!(error.contains(&format!("{key}: cuda:1 is not")), "{error}");
        assert_eq!(error.matches("1 GPU here: cuda:0").count(), 1, "{error}");
        assert!(error.contains("--device cpu"), "{error}");
        assert!(error.contains("--set model.backend=torch"), "{error}");
        assert!(!bench.path("runs").exists(), "{command} {options}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_missing_second_gpu_leaves_an_existing_run_alone_on_any_gpu() {
    let bench = repository();
    let short = ["--set", "run.steps=1"];
    bench.up("kept", &short).finish().summary();
    let options = "--set run.name=kept --device cuda:1";
    error_with_one_gpu(&bench, "up", &format!("{options} --overwrite"));
    assert_eq!(bench.steps("kept").len(), 1);
    let error = error_with_one_gpu(&bench, "eval", options);
    assert_eq!(error.matches("1 GPU here").count(), 1, "{error}");

    // An evaluation starts no learner, and `--device cpu` replaces the config's workers.
    let on_cpu = ["--device", "cpu", "--set", "learner.device=cuda:99"];
    let on_cpu = [&on_cpu[..], &["--max-tokens", "4"]].concat();
    bench.eval("kept", "report", &on_cpu).finish().summary();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_unsuitable_driver_or_cublaslt_is_reported_once() {
    let bench = repository();
    let mut shell = typed(
        &bench,
        "tina up run.toml --set run.name=gpu --device cuda:0",
    );
    let output = shell
        .env("TINA_GPU_EMULATOR_DRIVER", "11080")
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(error.matches("made for CUDA 11.8").count(), 1, "{error}");

    let output = shell
        .env("TINA_GPU_EMULATOR_DRIVER", "12040")
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(error.matches("needs a newer driver").count(), 1, "{error}");
    assert!(error.contains("learner.device: cuda:0"), "{error}");
    assert!(error.contains("--device cpu"), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn advice_on_wsl_is_about_the_driver_of_windows() {
    let bench = repository();
    let mut shell = typed(
        &bench,
        "tina up run.toml --set run.name=gpu --device cuda:0",
    );
    shell
        .env("TINA_GPU_EMULATOR_DRIVER", "11080")
        .env("WSL_DISTRO_NAME", "Ubuntu");
    let error = String::from_utf8(shell.output().unwrap().stderr).unwrap();
    assert!(
        error.contains("in Windows") && !error.contains("apt install"),
        "{error}"
    );
    assert!(error.contains("PyTorch can't be used instead"), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn cublaslt_is_found_in_conda_and_behind_a_shim_of_python() {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    let bench = repository();
    let emulator = tina_gpu_emulator::library_path()
        .unwrap()
        .join("libcuda.so");
    let install = |place: &str| {
        std::fs::create_dir_all(bench.path(place).parent().unwrap()).unwrap();
        symlink(&emulator, bench.path(place)).unwrap();
    };
    install("driver/libcuda.so");
    install("conda/lib/libcublasLt.so.12");
    install("packages/nvidia/cublas/lib/libcublasLt.so.12");
    let shim = bench.path("shim");
    std::fs::write(
        &shim,
        format!("#!/bin/sh\necho {}", bench.path("packages").display()),
    )
    .unwrap();
    std::fs::set_permissions(&shim, std::fs::Permissions::from_mode(0o755)).unwrap();
    for (variable, value) in [("CONDA_PREFIX", bench.path("conda")), ("TINA_PYTHON", shim)] {
        let mut command = crate::fixtures::tina();
        command
            .args(["sample", "--device=cuda:0", "--model=no-model"])
            .env(variable, value);
        let output = command
            .env("LD_LIBRARY_PATH", bench.path("driver"))
            .output()
            .unwrap();
        // The device is opened first, so this error shows that its libraries were found.
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("no such folder"), "{variable}: {error}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn roles_that_are_started_by_hand_check_their_own_gpus() {
    let bench = repository();
    let mut coordinator = bench.coordinator_with("by-hand", &["--device", "cuda:99"]);
    let address = coordinator.address();
    let options = ["--device", "cuda:99", "--set", "cluster.launch=false"];
    bench.up("not-launched", &options).address();
    for role in ["learner", "rollout-worker"] {
        let line = format!("tina {role} --coordinator {address} --device cuda:2");
        let output = typed(&bench, &line).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains("only 2 GPUs here"), "{error}");
        assert!(error.contains("--device cpu"), "{error}");
    }
}
