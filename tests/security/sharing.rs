//! Plants a marker wherever a user can put a secret, and looks for it in all that is made to be shared:
//! the report, the trace, the trackers' data, exports, and the report of `tina doctor`.

use std::{fs, path::Path, process::Command};

use serde_json::Value;
use tina_test_support::python_or_skip;

use crate::fixtures::{Bench, checkout, judge::Judge, tina};

/// The test's files are in a folder of this name too, so every absolute path has it.
const MARKER: &str = "s3cret";
/// Reports have the examples, but exports and trackers must not.
const ROW_MARKER: &str = "r0w";

/// Fails for some completions, explains its score with an exception for others, and prints.
const REWARD: &str = r#"
import os, zlib
def compute_score(solution_str, **kwargs):
    print("s3cret-printed")
    number = zlib.crc32(solution_str.encode())
    if number % 4 == 0:
        raise OSError(f"400 for https://grader.example/?key={os.environ['GRADER_KEY']} in {__file__}")
    return {"score": number % 2, "reason": "KeyError: s3cret-reason"}
"#;

const PROGRAM: &str = r#"
import json, os, sys, urllib.request
for line in sys.stdin:
    request = json.loads(line)
    if "base_url" in request:
        body = json.dumps({"messages": [{"role": "user", "content": "hi"}]}).encode()
        headers = {"Authorization": "Bearer " + request["api_key"], "Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(request["base_url"] + "/chat/completions", body, headers))
    reason = f"{sys.argv} {os.environ['GRADER_KEY']}"
    print(json.dumps({"id": request["id"], "reward": [0, 1, None][request["id"] % 3], "reason": reason}), flush=True)
"#;

const COMMON: &str = r#"
run = { steps = 2, max_steps_without_signal = 0, trackers = ["wandb", "tensorboard"], store = "FOLDER/store" }
model.source = "model"
lora = { rank = 4, alpha = 8 }
sampling.max_tokens = 6
algorithm = { prompts_per_step = 4, completions_per_prompt = 4 }
cluster = { listen = "127.0.0.1:0", dashboard_port = 0, token_file = "token", advertise = "s3cret.example" }
"#;

const WITH_REWARDS: &str = r#"
eval.suites = ["FOLDER/suite.jsonl"]
[data]
sources = [{ source = "rows.jsonl" }, { source = "FOLDER/more.jsonl" }]
held_out = 4
[[reward]]
kind = "python"
path = "FOLDER/reward.py"
kwargs = { key = "s3cret-1", keys = ["s3cret-2"], headers = { s3cret-3 = 1, name = "s3cret-4" } }
[[reward]]
kind = "external"
command = ["env", "KEY=s3cret-5", "python3", "FOLDER/program.py", "--key", "s3cret-6"]
[[reward]]
kind = "judge"
url = "JUDGE/s3cret"
model = "FOLDER/judge"
key_env = "s3cret_VARIABLE"
criteria = ["It is polite."]
"#;

const WITH_ENVIRONMENT: &str = r#"
data = { source = "rows.jsonl", held_out = 4 }
[environment]
command = ["python3", "FOLDER/program.py", "--key=s3cret-7", "https://me:s3cret@game.example"]
pass_env = ["GRADER_KEY"]
processes = 2
max_tokens = 128
"#;

struct Project {
    bench: Bench,
    _judge: Judge,
}

impl Project {
    fn new(config: &str) -> Self {
        let bench = Bench::new();
        let folder = bench.path(MARKER);
        for name in ["server", "store"] {
            fs::create_dir_all(folder.join(name)).unwrap();
        }
        bench.copy("model", &format!("{MARKER}/model"));
        let write = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
        for (name, first) in [("rows.jsonl", 0), ("more.jsonl", 20), ("suite.jsonl", 40)] {
            let row = |number| {
                format!("{{\"question\": \"{ROW_MARKER} {number}\", \"answer\": \"{number}\"}}\n")
            };
            write(name, &String::from_iter((first..first + 12).map(row)));
        }
        write("reward.py", REWARD);
        write("program.py", PROGRAM);
        write("token", &MARKER.repeat(8));

        let judge = Judge::start(|_| (200, "s3cret-verdict: YES".to_owned()));
        let config = [COMMON, config]
            .concat()
            .replace("FOLDER", &folder.to_string_lossy());
        write("run.toml", &config.replace("JUDGE", &judge.url));
        Self {
            bench,
            _judge: judge,
        }
    }

    fn command(&self, line: &str) -> Command {
        let folder = self.bench.path(MARKER);
        let mut command = tina();
        command.current_dir(&folder).args(line.split(' '));
        command.env("STAND_IN", folder.join("server"));
        command.env("PYTHONPATH", checkout().join("tests/runs/trackers"));
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        for name in ["GRADER_KEY", "s3cret_VARIABLE", "HF_TOKEN", "WANDB_API_KEY"] {
            command.env(name, "s3cret-variable");
        }
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the text of a file, or of all files in a folder.
    fn read(&self, name: &str) -> String {
        let text = read_all(&self.bench.path(MARKER).join(name));
        assert!(!text.is_empty(), "{name}");
        text
    }

    fn assert_keeps_secrets(&self, run: &str) {
        assert!(
            self.read(&format!("runs/{run}/config.toml"))
                .contains(MARKER)
        );
        self.run(&format!("run report {run}"));
        self.run(&format!("run trace {run}"));
        assert_lacks(&self.read(&format!("runs/{run}/report.html")), MARKER);
        let data: Value =
            serde_json::from_str(&self.run(&format!("run report {run} --json"))).unwrap();
        assert_lacks(&data["about"].to_string(), MARKER);

        self.run(&format!("export {run} --out merged --overwrite"));
        self.run(&format!(
            "export {run} --out adapter --format peft --overwrite"
        ));
        // W&B's client is told where to keep its local files.
        let local = self.bench.path(MARKER).canonicalize().unwrap().join("runs");
        let wandb = self
            .read("server")
            .replace(&format!("\"dir\": \"{}", local.display()), "");
        for shared in [
            wandb,
            self.read(&format!("runs/{run}/tensorboard")),
            self.read(&format!("runs/{run}/trace.json")),
            self.read("merged"),
            self.read("adapter/README.md"),
        ] {
            assert_lacks(&shared, MARKER);
            assert_lacks(&shared, &format!("{ROW_MARKER} "));
        }
    }
}

fn read_all(path: &Path) -> String {
    let Ok(entries) = fs::read_dir(path) else {
        return String::from_utf8_lossy_owned(fs::read(path).unwrap());
    };
    entries
        .map(|entry| read_all(&entry.unwrap().path()))
        .collect()
}

#[track_caller]
fn assert_lacks(text: &str, marker: &str) {
    if let Some(at) = text.find(marker) {
        let around =
            text.floor_char_boundary(at.saturating_sub(150))..text.ceil_char_boundary(at + 80);
        panic!("found {marker}: {}", &text[around]);
    }
}

#[test]
fn a_run_with_rewards_and_its_fork_share_no_secret() {
    if !python_or_skip() {
        return;
    }
    let project = Project::new(WITH_REWARDS);
    project.run("up run.toml --set=run.name=a");
    project.run(
        "up run.toml --set=run.name=b --from=a@1 --set=reward.0.kwargs={key='s3cret-8'} \
         --set=reward.1.command=['python3','program.py','s3cret-9']",
    );
    for run in ["a", "b"] {
        project.assert_keeps_secrets(run);
    }
    assert!(
        project
            .read("runs/b/report.html")
            .contains("reward.0.kwargs: was")
    );

    project.run("export a --out quoting --format peft --quote-example");
    assert!(project.read("quoting/README.md").contains(ROW_MARKER));
}

#[test]
fn a_run_in_an_environment_shares_no_secret() {
    if !python_or_skip() {
        return;
    }
    let project = Project::new(WITH_ENVIRONMENT);
    project.run("up run.toml --set=run.name=a");
    project.assert_keeps_secrets("a");
}

#[test]
fn a_failed_run_shares_no_secret_in_its_report_or_that_of_the_doctor() {
    if !python_or_skip() {
        return;
    }
    let project = Project::new(WITH_REWARDS);
    let failing =
        "def compute_score(solution_str, **kwargs):\n    raise KeyError('s3cret-error')\n";
    fs::write(project.bench.path(MARKER).join("reward.py"), failing).unwrap();
    let failed = project
        .command("up run.toml --set=run.name=a")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&failed.stderr).contains("s3cret-error"));
    project.run("run report a");
    assert_lacks(&project.read("runs/a/report.html"), MARKER);

    let mut doctor =
        project.command("doctor --full --device=cpu --model=model --set=sampling.max_tokens=4");
    let reward = project.bench.path(MARKER).join("reward.py");
    doctor.arg(format!(
        "--set=reward=[{{kind='python',path='{}'}}]",
        reward.display()
    ));
    let doctor = doctor
        .env("TMPDIR", project.bench.path(MARKER))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&doctor.stderr).contains("s3cret-error"));
    let report = String::from_utf8_lossy(&doctor.stdout);
    assert!(report.contains("FAILED"), "{report}");
    assert_lacks(&report, MARKER);
}
