//! Tests what the machine's other users and programs can get at.

#![allow(unsafe_code, reason = "the standard library has no prctl")]

use std::{
    fs, io,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    process::Command,
};

use tina_test_support::python_or_skip;

use crate::fixtures::{Bench, ENDLESS, Ended, Server, send, tina};

fn mode(bench: &Bench, path: &str) -> u32 {
    fs::metadata(bench.path(path)).unwrap().permissions().mode() & 0o777
}

#[test]
fn the_folders_of_runs_forks_sweeps_and_evaluations_are_private() {
    let bench = Bench::new();
    let run = |line: &str| {
        let ended = bench.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    };
    run("up run.toml --set run.name=a --set run.steps=1");
    run("up run.toml --set run.name=b --set run.steps=2 --from a@1");
    run("eval a --out scores");
    run("sweep run.toml --name s --set run.name=s --set run.steps=1 --vary run.seed=1,2");
    drop(Server::start(&bench, &["tinker", "model"]));
    for folder in ["runs/a", "runs/b", "runs/s", "runs/tinker", "scores"] {
        assert_eq!(mode(&bench, folder), 0o700, "{folder}");
    }

    // A stored run has the permissions of the usual umask.
    fs::set_permissions(bench.path("runs/a"), fs::Permissions::from_mode(0o755)).unwrap();
    run("up runs/a/config.toml --resume --set run.steps=2");
    assert_eq!(mode(&bench, "runs/a"), 0o700);
}

/// Makes the command run as on a system that doesn't tell who has opened a connection.
fn without_netlink(bench: &Bench) -> Command {
    let instruction = |code: u32, k: u32, jf| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0);
    let skip_unless = |value, count| instruction(libc::BPF_JMP | libc::BPF_JEQ, value, count);
    let answer = |action| instruction(libc::BPF_RET, action, 0);
    // The number of the system call is at offset 0, and its first argument at 16.
    let mut filter = [
        load(0),
        skip_unless(libc::SYS_socket as u32, 3),
        load(16),
        skip_unless(libc::AF_NETLINK as u32, 1),
        answer(libc::SECCOMP_RET_ERRNO | libc::EAFNOSUPPORT as u32),
        answer(libc::SECCOMP_RET_ALLOW),
    ];

    let mut command = tina();
    command
        .current_dir(bench.path("."))
        .env("TINA_CACHE", bench.path("cache"));
    // SAFETY: the closure only makes system calls, whose pointers refer to its own values.
    unsafe {
        command.pre_exec(move || {
            let program = libc::sock_fprog {
                len: filter.len() as u16,
                filter: filter.as_mut_ptr(),
            };
            if libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
                || libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) != 0
            {
                return Err(io::Error::last_os_error());
            }
            Ok(())
        });
    }
    command
}

#[test]
fn where_users_can_not_be_told_apart_a_port_gets_a_token_that_the_owner_s_commands_find() {
    let bench = Bench::new();
    let mut up = without_netlink(&bench);
    up.args([
        "up",
        "run.toml",
        "--json",
        "--set=run.name=r",
        "--set=learner.ranks=2",
    ]);
    up.args(ENDLESS);
    let mut up = Bench::launch(up, bench.path("runs/r"));
    up.address();
    up.wait("a step", |_| bench.steps_done("runs/r") > 0);
    assert!(
        up.status().is_none(),
        "a client without the token got the status"
    );
    for line in [&["status", "r", "--json"][..], &["control", "stop", "r"]] {
        let ended = Ended::wait_for(without_netlink(&bench).args(line));
        assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    }
    let ended = up.finish();
    ended.summary_of_stopped();

    let files = fs::read_dir(bench.path("cache")).unwrap().flatten();
    let mut names = files.map(|file| format!("cache/{}", file.file_name().display()));
    let file = names.find(|name| name.starts_with("cache/token-")).unwrap();
    assert_eq!(mode(&bench, &file), 0o600);

    let mut serve = without_netlink(&bench);
    serve.args(["serve", "r", "--listen", "127.0.0.1:0"]);
    let server = Server::spawn(serve);
    let token = fs::read_to_string(bench.path(&file)).unwrap();
    let status = |headers: &str| send(&server.address, "GET /v1/models", headers, &[]).status;
    assert_eq!(status(""), 401);
    assert_eq!(status(&format!("Authorization: Bearer {token}\r\n")), 200);

    // Another user may have planted the file in a shared cache.
    fs::set_permissions(bench.path(&file), fs::Permissions::from_mode(0o644)).unwrap();
    let refused = Ended::wait_for(without_netlink(&bench).arg("show"));
    assert!(
        refused.stderr.contains("other users can access it"),
        "{}",
        refused.stderr
    );
}

/// For each of the coordinator's processes, this writes whether it can read its variables.
const CURIOUS: &str = r#"
import json, os, pathlib, sys, urllib.request
for line in sys.stdin:
    episode = json.loads(line)
    body = json.dumps({"model": "tina", "messages": [{"role": "user", "content": "hi"}]}).encode()
    headers = {"Authorization": "Bearer " + episode["api_key"], "Content-Type": "application/json"}
    urllib.request.urlopen(urllib.request.Request(episode["base_url"] + "/chat/completions", body, headers)).read()
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            is_sibling = f"PPid:\t{os.getppid()}\n" in (process / "status").read_text()
            role = (process / "cmdline").read_text().split("\0")[1] if is_sibling else ""
        except (OSError, IndexError):
            continue
        if role in ("learner", "rollout-worker"):
            try:
                (process / "environ").read_bytes()
                pathlib.Path(f"{role}.readable").touch()
            except PermissionError:
                pathlib.Path(f"{role}.hidden").touch()
    print(json.dumps({"id": episode["id"], "reward": 1}), flush=True)
"#;

/// Its process is too short-lived for the environment to find, so it checks itself.
const HIDDEN_ADVANTAGE: &str = "
import ctypes
PR_GET_DUMPABLE = 3
def compute_advantages(groups, step):
    assert ctypes.CDLL(None).prctl(PR_GET_DUMPABLE, 0, 0, 0, 0) == 0
    return [[0, 1] for _ in groups]
";

#[test]
fn an_environment_can_not_read_the_variables_of_the_workers_and_the_learner() {
    const CAPABILITIES: i32 = 64;
    if !python_or_skip() {
        return;
    }
    let bench = Bench::new();
    fs::write(bench.path("game.py"), CURIOUS).unwrap();
    fs::write(bench.path("advantage.py"), HIDDEN_ADVANTAGE).unwrap();
    let config = "run = {name = 'e', steps = 1}\nmodel.source = 'model'\nsampling.max_tokens = 4\n\
                  data = {source = 'problems.jsonl', held_out = 0}\n\
                  algorithm = {prompts_per_step = 2, completions_per_prompt = 2, advantage_path = 'advantage.py'}\n\
                  rollout.workers = [{device = 'cpu'}, {device = 'cpu'}]\n\
                  cluster = {listen = '127.0.0.1:0', dashboard_port = 0}\n\
                  environment = {command = ['python3', 'game.py'], processes = 1, max_tokens = 128}\n";
    fs::write(bench.path("game.toml"), config).unwrap();

    let mut up = tina();
    up.current_dir(bench.path("."))
        .args(["up", "game.toml", "--json"]);
    // Root could read any process, so it gives up its capabilities. For other users, the call fails.
    // SAFETY: the closure only makes system calls, which take integers.
    unsafe {
        up.pre_exec(|| {
            for capability in 0..CAPABILITIES {
                libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0);
            }
            Ok(())
        });
    }
    Ended::wait_for(&mut up).summary();

    for role in ["learner", "rollout-worker"] {
        assert!(bench.path(&format!("{role}.hidden")).exists(), "{role}");
        assert!(!bench.path(&format!("{role}.readable")).exists(), "{role}");
    }
}
