//! Tests a run whose disk is temporarily full. The disk is a tmpfs, which requires root on Linux,
//! so the test runs only in `.ci/nightly disk_full`.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

use crate::fixtures::{Bench, STEPS, tina};

/// A small disk, mounted at a folder.
struct Disk(PathBuf);

impl Disk {
    /// Mounts the disk, or returns `None` if mounting isn't possible.
    fn at(folder: &Path) -> Option<Self> {
        fs::create_dir_all(folder).unwrap();
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=64m", "tina-test"])
            .arg(folder)
            .output();
        mount
            .is_ok_and(|output| output.status.success())
            .then(|| Self(folder.to_owned()))
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }

    /// Fills the disk completely.
    fn fill(&self) {
        let mut ballast = File::create(self.ballast()).unwrap();
        for block in [1 << 16, 1 << 12, 1] {
            while ballast.write_all(&vec![0; block]).is_ok() {}
        }
    }

    fn free(&self) {
        fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

#[test]
#[ignore = "needs the right to mount a tmpfs, in `.ci/nightly`"]
fn a_run_whose_disk_is_full_stops_and_goes_on_when_there_is_room() {
    let bench = Bench::new();
    let disk = Disk::at(&bench.path("runs")).expect("a tmpfs can be mounted, which takes root");
    bench.up("whole", &[]).finish().summary();
    let whole = bench.final_adapter("whole");

    let mut more: &[&str] = &[];
    for step in [3, 40, 80] {
        let mut up = bench.up("full", more);
        up.wait_for_step(step);
        disk.fill();
        let ended = up.finish();
        assert_eq!(ended.status, Some(1), "on a full disk nothing goes on");
        let told = ["free some space", "--resume"];
        assert!(
            told.iter().all(|part| ended.stderr.contains(part)),
            "it says what to do:\n{}",
            ended.stderr
        );
        assert!(!ended.stderr.contains("--state-dir"), "{}", ended.stderr);
        let mut status = tina();
        let status = status
            .current_dir(bench.path("."))
            .args(["status", "full"])
            .output();
        let status = String::from_utf8(status.unwrap().stdout).unwrap();
        assert!(status.contains("failed: "), "{status}");
        // Resuming on a full disk must fail with an error and leave the run intact.
        let again = bench.up("full", &["--resume"]).finish();
        assert_eq!(again.status, Some(1), "{}", again.stdout);
        disk.free();
        more = &["--resume"];
    }
    assert_eq!(bench.up("full", more).finish().summary()["steps"], STEPS);
    assert!(
        bench.final_adapter("full") == whole,
        "a full disk changed the adapter"
    );
}
