//! Tests that `cuda:N` uses PyTorch where Tina's own kernels don't support the card or the model.
//!
//! PyTorch can't see emulated GPUs, so the tests that need it make its runner compute on the CPU
//! whichever GPU it is asked for. `.ci/torch` runs those.

use std::{env, fs, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Command};

use tina_proto::v1::RunStatus;

use crate::fixtures::{Bench, ENDLESS, FOR_GPUS, tina};

const T4: (&str, &str) = ("TINA_GPU_EMULATOR_CAPABILITY", "75");
const TWO_GPUS: [&str; 6] = [
    "--set",
    "learner.device=cuda:0",
    "--set",
    "learner.ranks=0",
    "--set",
    "rollout.workers=[{device='cuda:0'},{device='cuda:1'}]",
];
const SMALL: [&str; 3] = [
    "--set=algorithm.prompts_per_step=2",
    "--set=sampling.max_tokens=4",
    "--set=eval.examples=0",
];
const NOTE: &str = "PyTorch computes on";

fn bench_for_gpus() -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    bench
}

/// Writes a program for `TINA_PYTHON`, whose PyTorch accepts every GPU.
fn python_with_gpus(bench: &Bench) -> PathBuf {
    let python = env::var("TINA_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let script = format!(
        r#"#!/bin/sh
case $2 in *package.main.serve*)
    set -- -c "${{2%package.main.serve*}}
package.devices.open_device = lambda name: package.devices.torch.device('cpu')
package.main.serve(requests, replies)"
esac
exec '{python}' "$@"
"#
    );
    let path = bench.path("python");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Builds `tina ARGUMENTS` for a machine without PyTorch.
fn without_torch(bench: &Bench, arguments: &[&str]) -> Command {
    let mut command = tina();
    command.current_dir(bench.path("")).args(arguments);
    command.env("TINA_PYTHON", bench.path("no-python"));
    command
}

fn with_torch(bench: &Bench, arguments: &[&str]) -> Command {
    let mut command = without_torch(bench, arguments);
    command.env("TINA_PYTHON", python_with_gpus(bench));
    command.env_remove("TINA_LOG");
    command
}

/// Returns all that a command prints.
fn output_of(command: &mut Command, status: i32) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(status), "{text}");
    text
}

fn devices(status: &RunStatus) -> Vec<String> {
    let learner = status.learner.iter().map(|learner| &learner.device);
    let all = learner.chain(status.workers.iter().map(|worker| &worker.device));
    let mut names: Vec<String> = all.flatten().map(|info| info.device.clone()).collect();
    names.sort();
    names
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn without_pytorch_every_command_says_how_to_get_it() {
    let bench = bench_for_gpus();
    let machines = [
        (T4, "compute capability 7.5"),
        (("TINA_GPU_EMULATOR_DRIVER", "11080"), "made for CUDA 11.8"),
        (("TINA_GPU_EMULATOR_CUBLASLT", "110800"), "is too old"),
    ];
    let commands = [
        "up run.toml --set run.name=old",
        "try run.toml --set run.name=old",
        "eval run.toml --set run.name=old",
        "sample --model model hello",
        "serve model",
        "rollout-worker --coordinator http://127.0.0.1:1",
        "learner --coordinator http://127.0.0.1:1",
        "learner-rank --learner http://127.0.0.1:1",
        "doctor",
    ];
    for ((variable, value), reason) in machines {
        for line in commands {
            let mut command = without_torch(&bench, &Vec::from_iter(line.split(' ')));
            let error = output_of(command.arg("--device=cuda:1").env(variable, value), 1);
            for words in [reason, "pip install torch transformers peft"] {
                assert_eq!(error.matches(words).count(), 1, "{line}: {error}");
            }
            assert!(!error.contains("--device torch:"), "{line}: {error}");
        }
    }
    assert!(!bench.path("runs").exists());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_setting_that_pytorch_would_ignore_is_an_error() {
    let bench = bench_for_gpus();
    for (set, remedy) in [
        ("model.dtype=q8_0", "doesn't support q8_0 weights"),
        ("model.source=model.gguf", "doesn't read GGUF files"),
        ("cluster.adapter_transport=nccl", "to \"grpc\""),
    ] {
        let up = ["up", "run.toml", "--set=run.name=refused", "--set", set];
        let mut command = without_torch(&bench, &[&up[..], &TWO_GPUS].concat());
        let error = output_of(command.envs([T4]), 1);
        for words in ["learner.device: cuda:0", "capability 7.5", remedy] {
            assert!(error.contains(words), "{error}");
        }
    }
}

/// The default model of the tests has heads of 8 values.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_unsupported_model_or_teacher_is_found_before_any_process_starts() {
    let bench = Bench::new();
    let up = ["up", "run.toml", "--set=run.name=heads", "--device=cuda:0"];
    let error = output_of(&mut without_torch(&bench, &up), 1);
    assert!(error.contains("heads of 8 values"), "{error}");
    assert!(error.contains("pip install torch"), "{error}");

    let check = ["check", "run.toml", "--set=run.name=c", "--device=cuda:0"];
    let said = output_of(&mut without_torch(&bench, &check), 0);
    assert!(said.contains("warning: on this machine"), "{said}");

    fs::rename(bench.path("model"), bench.path("teacher")).unwrap();
    bench.write_model(FOR_GPUS);
    let mut command = without_torch(&bench, &up);
    let error = output_of(command.arg("--set=teacher.source=teacher"), 1);
    assert!(error.contains("teacher.source: this model has"), "{error}");
    assert!(!bench.path("runs/heads/logs/learner.log").exists());
}

#[test]
#[ignore = "needs PyTorch"]
fn two_t4s_train_with_pytorch_and_a_resume_on_newer_cards_does_not() {
    let bench = bench_for_gpus();
    let start = |config: &str, more: &[&str], machine: &[(&str, &str)]| {
        let mut command = with_torch(&bench, &[&["up", config], more].concat());
        command.args(ENDLESS).envs(machine.iter().copied());
        let mut up = Bench::launch(command, bench.path("runs/moved"));
        let first = up.wait_for_step(1).step;
        let status = up.wait_for("a further step, and both workers", |status| {
            status.step > first && status.workers.len() == 2
        });
        up.signal("INT");
        let ended = up.finish();
        assert_eq!(ended.status, Some(3), "{}", ended.stderr);
        (devices(&status), ended.stdout + &ended.stderr)
    };

    let new = [&TWO_GPUS[..], &SMALL, &["--set=run.name=moved"]].concat();
    let (names, said) = start("run.toml", &new, &[T4]);
    assert_eq!(names, ["torch:cuda:0", "torch:cuda:0", "torch:cuda:1"]);
    assert_eq!(said.matches(NOTE).count(), 1, "{said}");
    assert!(said.contains("on cuda:0 and cuda:1: "), "{said}");
    let stored = fs::read_to_string(bench.path("runs/moved/config.toml")).unwrap();
    assert!(!stored.contains("torch"), "{stored}");

    let (names, said) = start("runs/moved/config.toml", &["--resume"], &[]);
    assert_eq!(names, ["cuda:0", "cuda:0", "cuda:1"]);
    assert!(!said.contains(NOTE), "{said}");
}

#[test]
#[ignore = "needs PyTorch"]
fn a_teacher_that_needs_pytorch_moves_all_ranks_there() {
    let bench = Bench::new();
    fs::rename(bench.path("model"), bench.path("teacher")).unwrap();
    bench.write_model(FOR_GPUS);
    let check = ["check", "run.toml", "--set=run.name=t"];
    let teacher = ["--set=teacher.source=teacher"];
    let mut command = with_torch(&bench, &[&check[..], &teacher, &TWO_GPUS].concat());
    let said = output_of(&mut command, 0);
    assert!(
        said.contains("on cuda:0 and cuda:1: teacher.source"),
        "{said}"
    );
}

#[test]
#[ignore = "needs PyTorch"]
fn each_command_says_once_that_it_uses_pytorch_for_a_model() {
    let bench = Bench::new();
    for line in [
        "try run.toml --set=run.name=heads",
        "eval run.toml --set=run.name=heads",
        "sample --model model --max-tokens 4 hello",
        "doctor --model model",
    ] {
        let mut command = with_torch(&bench, &Vec::from_iter(line.split(' ')));
        let said = output_of(command.arg("--device=cuda:1"), 0);
        let note = format!("{NOTE} cuda:1: this model has attention heads");
        assert_eq!(said.matches(&note).count(), 1, "{line}: {said}");
        let has_self_test = said.contains("torch:cuda:1 self-test");
        assert_eq!(has_self_test, line.starts_with("doctor"), "{said}");
    }
}

#[test]
#[ignore = "needs PyTorch"]
fn roles_on_other_machines_choose_their_own_backends() {
    let bench = bench_for_gpus();
    let mut up = bench.coordinator_with("remote", &[&SMALL[..], &ENDLESS].concat());
    let address = up.address();
    let _roles = ["learner", "rollout-worker"].map(|role| {
        let mut command = with_torch(&bench, &[role, "--coordinator", &address]);
        command.arg("--device=cuda:0").envs([T4]);
        bench.spawn_role(command)
    });
    assert_eq!(devices(&up.wait_for_step(1)), ["torch:cuda:0"; 2]);
    let log = bench.joined_log();
    assert_eq!(log.matches(NOTE).count(), 2, "{log}");
}

/// The emulator locks a file for as long as a process has a context on an exclusive GPU.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_role_leaves_an_exclusive_gpu_before_it_starts_pytorch() {
    let bench = Bench::new();
    let python = bench.path("python");
    let script = "#!/bin/sh\nflock -n card.owner-0 true\necho $? >> lock-status\nexit 1\n";
    fs::write(&python, script).unwrap();
    fs::set_permissions(&python, fs::Permissions::from_mode(0o755)).unwrap();

    let mut up = bench.coordinator_with("remote", &SMALL);
    let address = up.address();
    let mut command = without_torch(&bench, &["learner", "--coordinator", &address]);
    command
        .arg("--device=cuda:0")
        .env("TINA_PYTHON", python)
        .env("TINA_GPU_EMULATOR_COMPUTE_MODE", "3")
        .env("TINA_GPU_EMULATOR_CARD", bench.path("card"));
    let _learner = bench.spawn_role(command);

    let statuses = || fs::read_to_string(bench.path("lock-status")).unwrap_or_default();
    up.wait("the start of Python", |_| !statuses().is_empty());
    assert_eq!(statuses().lines().next(), Some("0"));
}

/// Helium has the tensors of Llama, but Tina doesn't know it.
#[test]
#[ignore = "needs PyTorch"]
fn an_unknown_architecture_trains_on_a_supported_card() {
    let bench = bench_for_gpus();
    let path = bench.path("model/config.json");
    let config = fs::read_to_string(&path).unwrap();
    let config = config.replace(r#""llama""#, r#""helium","head_dim":64"#);
    fs::write(path, config).unwrap();

    let up = ["up", "run.toml", "--set=run.name=new", "--set=run.steps=1"];
    let mut command = with_torch(&bench, &[&up[..], &SMALL, &["--device=cuda:0"]].concat());
    let said = output_of(&mut command, 0);
    assert_eq!(said.matches(NOTE).count(), 1, "{said}");
    assert!(said.contains("`helium`"), "{said}");
    assert_eq!(bench.steps("new").len(), 1);
}

#[test]
#[ignore = "needs PyTorch"]
fn the_doctor_trains_on_two_t4s() {
    let bench = bench_for_gpus();
    let mut command = with_torch(&bench, &["doctor", "--full"]);
    command.args(super::doctor::SMALL.split(' '));
    let said = output_of(command.envs([T4, ("HF_HUB_OFFLINE", "1")]), 0);
    for words in [
        "on torch:cuda:0 (",
        "and torch:cuda:1 (",
        "cuda:1 real size",
    ] {
        assert!(said.contains(words), "{said}");
    }
}
