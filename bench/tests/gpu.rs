//! Runs the `tina-bench gpu` commands from docs/gpu.md with `--quick` on the emulated GPU.

use std::{io, path::Path, process::Command};

use serde_json::Value;

const GPU_PAGE: &str = include_str!("../../docs/gpu.md");

/// Returns the arguments of each `tina-bench` command in the document's code blocks and inline
/// code.
fn documented() -> Vec<Vec<&'static str>> {
    let code = GPU_PAGE.split('`').skip(1).step_by(2).flat_map(str::lines);
    let arguments = code.filter_map(|line| Some(line.split_once("target/release/tina-bench ")?.1));
    arguments
        .map(|arguments| arguments.split_whitespace().collect())
        .collect()
}

/// Runs `tina-bench` with a tiny model, writing to the given report file.
fn run(arguments: &[&str], report: &Path) -> io::Result<()> {
    let quick = (!arguments.contains(&"--quick")).then_some("--quick");
    let output = Command::new(env!("CARGO_BIN_EXE_tina-bench"))
        .args(arguments)
        .args(quick)
        .arg("--report")
        .arg(report)
        .env("LD_LIBRARY_PATH", tina_gpu_emulator::library_path()?)
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    println!("{}{said}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success() && !said.contains("gpu-emulator: "));
    Ok(())
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_every_documented_gpu_benchmark_part_reports_results() {
    let folder = tempfile::tempdir().unwrap();
    let report = folder.path().join("gpu.md");
    let [all, parts @ ..] = &documented()[..] else {
        panic!("{GPU_PAGE}");
    };
    for part in parts {
        assert!(part.contains(&"--part"), "{part:?}");
        run(part, &folder.path().join("part.md")).unwrap();
    }
    run(all, &report).unwrap();

    let found = std::fs::read_to_string(report.with_extension("json")).unwrap();
    let found: Value = serde_json::from_str(&found).unwrap();
    let rows = |title: &str| found[title].as_array().unwrap().clone();
    assert_eq!(rows("Beside the CPU").len(), 9);
    for row in rows("Beside the CPU") {
        assert_eq!(row["rows with other bits in a larger batch"], 0, "{row}");
    }
    assert!(
        rows("Learning")[0]["log-probs off sampling's by"]
            .as_f64()
            .unwrap()
            < 1e-5
    );
    let table = std::fs::read_to_string(&report).unwrap();
    for (title, rows) in found.as_object().unwrap() {
        assert!(table.contains(&format!("\n## {title}\n")));
        assert!(!rows.as_array().unwrap().is_empty());
    }
    assert_eq!(rows("Decoding").len(), 2);
}
