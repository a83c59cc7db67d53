//! Crashes a short run before each of its durable writes in turn, and expects that the next command
//! finishes it as if nothing had happened. Random kills miss the short moments in which a run is fragile.
//!
//! `disk` records what each crash would leave behind. Every such state is continued on the same machine,
//! and on a new one that only has `run.store`.
#![cfg(target_os = "linux")]

mod disk;

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use tina_base::digest::{hex, sha256};
use tina_run::journal::JournalReader;

use self::disk::{DiskImage, distinct, record};
use crate::fixtures::Bench;

/// Two SFT steps, and two RL steps with a reference adapter. Old adapters and checkpoints are deleted.
const SETTINGS: &str = "run.steps=4 sft.steps=2 run.keep_last=1 algorithm.kl_beta=0.1 \
    algorithm.prompts_per_step=2 algorithm.completions_per_prompt=3 learner.keep_checkpoints=2 \
    sampling.max_tokens=16 eval.examples=2 eval.before=false cluster.dashboard_port=0";
const NAME: &str = "r";

/// A folder with the local runs and the store.
struct Machine<'a> {
    bench: &'a Bench,
    root: PathBuf,
    _folder: tempfile::TempDir,
}

/// What a finished run has to show.
#[derive(Debug, PartialEq)]
struct Outcome {
    latest_adapter: String,
    best: PathBuf,
    /// The step and the number of sampled tokens of each evaluation.
    evaluations: Vec<(u64, u64)>,
}

impl<'a> Machine<'a> {
    fn new(bench: &'a Bench, image: &DiskImage) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("disk");
        image.write(&root);
        Self {
            bench,
            root,
            _folder: folder,
        }
    }

    fn command(&self, options: &str) -> Command {
        let mut command = self.bench.command("up", NAME);
        for (key, folder) in [("run.dir", "runs"), ("run.store", "store")] {
            let folder = self.root.join(folder);
            command.args(["--set", &format!("{key}={}", folder.display())]);
        }
        for setting in SETTINGS.split_whitespace() {
            command.args(["--set", setting]);
        }
        command.args(options.split_whitespace());
        command
    }

    fn run(&self, options: &str) {
        let up = Bench::launch(self.command(options), self.folder());
        up.finish().summary();
    }

    fn record(&self, options: &str) -> Vec<DiskImage> {
        record(self.bench, self.command(options), &self.root)
    }

    fn folder(&self) -> PathBuf {
        self.root.join("runs").join(NAME)
    }

    fn image(&self) -> DiskImage {
        DiskImage::read(&self.root)
    }

    /// Also asserts that the store has the finished run.
    fn outcome(&self) -> Outcome {
        let outcome = outcome(&self.folder());
        let manifest = self.image().manifest(NAME);
        let journal = journal(&self.folder()).unwrap();
        assert_eq!(manifest["run_id"], journal.run_id().unwrap());
        assert_eq!(manifest["step"], journal.steps_done().unwrap());
        let blobs = self.root.join("store").join(NAME).join("blobs");
        assert!(blobs.join(&outcome.latest_adapter).exists());
        outcome
    }
}

fn journal(run_dir: &Path) -> Option<JournalReader> {
    JournalReader::open(&run_dir.join("run.db")).unwrap()
}

fn outcome(run_dir: &Path) -> Outcome {
    let adapter = fs::read(run_dir.join("adapters/latest/adapter_model.safetensors")).unwrap();
    let evals = journal(run_dir).unwrap().evals().unwrap();
    Outcome {
        latest_adapter: hex(&sha256(&adapter)),
        best: fs::read_link(run_dir.join("adapters/best")).unwrap(),
        evaluations: evals.iter().map(|eval| (eval.step, eval.tokens)).collect(),
    }
}

/// Calls `recover` on a machine with each of the images, and on one with each state of the store alone.
fn after_each_crash(bench: &Bench, images: &[DiskImage], recover: impl Fn(&Machine<'_>) + Sync) {
    assert!(images.len() >= 20, "only {} writes were seen", images.len());
    let stores = images.iter().map(DiskImage::only_store);
    let images = distinct(images.iter().cloned().chain(stores));
    eprintln!("{} states of the disk", images.len());

    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(image) = images.get(next.fetch_add(1, Ordering::Relaxed)) {
            if catch_unwind(AssertUnwindSafe(|| recover(&Machine::new(bench, image)))).is_err() {
                next.store(images.len(), Ordering::Relaxed);
                panic!("after a crash that left {}", image.describe());
            }
        }
    };
    // The processes often wait, so more of them than cores run at once.
    let threads = 2 * thread::available_parallelism().unwrap().get();
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
}

fn uninterrupted(bench: &Bench, options: &str) -> Outcome {
    let machine = Machine::new(bench, &DiskImage::default());
    machine.run(options);
    machine.outcome()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_run_survives_a_crash_at_every_write() {
    let bench = Bench::new();
    let expected = uninterrupted(&bench, "");
    let images = Machine::new(&bench, &DiskImage::default()).record("");
    after_each_crash(&bench, &images, |machine| {
        machine.run("--resume-or-start");
        assert_eq!(machine.outcome(), expected);
    });
}

/// The run is downloaded from the store and has to replay its steps, before it trains the last one.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_resumed_run_survives_a_crash_at_every_write() {
    let bench = Bench::new();
    let options = "--set eval.every=3";
    let expected = uninterrupted(&bench, options);
    let first = Machine::new(&bench, &DiskImage::default());
    first.run(&format!("{options} --stop-after 3"));
    let mut manifest = first.image().manifest(NAME);
    let files = manifest["files"].as_array_mut().unwrap();
    files.retain(|file| !file["path"].as_str().unwrap().starts_with("checkpoints/"));
    fs::write(first.root.join("store/r/run.json"), manifest.to_string()).unwrap();

    let images = Machine::new(&bench, &first.image().only_store()).record("--resume");
    after_each_crash(&bench, &images, |machine| {
        machine.run("--resume");
        assert_eq!(machine.outcome(), expected);
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_an_overwritten_run_survives_every_crash_until_its_successor_has_a_step() {
    let bench = Bench::new();
    let new_run = "--set run.steps=1 --set sft.steps=0";
    let expected = uninterrupted(&bench, new_run);
    let first = Machine::new(&bench, &DiskImage::default());
    first.run("");
    let old = first.outcome();
    let old_id = journal(&first.folder()).unwrap().run_id().unwrap();

    let images = first.record(&format!("{new_run} --overwrite"));
    after_each_crash(&bench, &images, |machine| {
        let manifest = machine.image().manifest(NAME);
        let is_replaced_in_store = manifest["run_id"] != old_id;
        assert!(!is_replaced_in_store || manifest["step"] == 1, "{manifest}");
        let had_folder = machine.folder().exists();
        let new_steps = journal(&machine.folder())
            .filter(|journal| journal.run_id().unwrap() != old_id)
            .map(|journal| journal.steps_done().unwrap());

        if new_steps == Some(1) || is_replaced_in_store {
            machine.run(&format!("{new_run} --resume"));
            return assert_eq!(machine.outcome(), expected);
        }
        if new_steps.is_none() {
            // A second attempt that completes no step must leave the old run whole, too.
            let no_learner = "--set cluster.launch=false --set cluster.start_timeout_s=0.01";
            let command = machine.command(&format!("{new_run} --overwrite {no_learner}"));
            let failed = Bench::launch(command, machine.folder()).finish();
            assert!(failed.stderr.contains("learner"), "{}", failed.stderr);
        }
        if had_folder {
            assert_eq!(outcome(&machine.folder().join("overwritten-run")), old);
        }
        assert_eq!(machine.image().manifest(NAME)["run_id"], old_id);
        machine.run(&format!("{new_run} --resume"));
        assert_eq!(machine.outcome(), expected);
    });
}

/// The parent has no checkpoint of the step, and the fork has other settings.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_fork_survives_a_crash_at_every_write() {
    let bench = Bench::new();
    let first = Machine::new(&bench, &DiskImage::default());
    first.run("--set run.name=parent --set learner.checkpoint_every=4");
    let fork = format!(
        "--from {}@3 --set learner.lr=5e-3 --set algorithm.prompts_per_step=3 --set eval.max_tokens=5",
        first.root.join("runs/parent").display()
    );
    let expected = uninterrupted(&bench, &fork);

    let images = Machine::new(&bench, &DiskImage::default()).record(&fork);
    after_each_crash(&bench, &images, |machine| {
        machine.run(&format!("{fork} --resume-or-start"));
        assert_eq!(machine.outcome(), expected);
    });
}
