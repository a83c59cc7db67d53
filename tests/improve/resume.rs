//! Tests what becomes of an improvement when its run is resumed.

use serde_json::json;

use super::{OTHER, improve, links, trained, up, write_corrections};
use crate::support::{Bench, tina};

fn status(bench: &Bench) -> String {
    let mut command = tina();
    command.current_dir(bench.path(".")).args(["status", "run"]);
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

#[test]
fn an_improvement_stays_until_a_new_step_is_trained_and_then_the_run_says_so() {
    let bench = trained();
    let own = links(&bench);
    write_corrections(&bench, &[json!({"question": OTHER, "answer": "b"})]);
    assert!(improve(&bench, &[]).status.success());

    assert_eq!(up(&bench, &["--resume"]).summary()["steps"], 40);
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);
    let shown = status(&bench);
    assert!(shown.contains("the best adapter is improved-1"), "{shown}");
    assert!(improve(&bench, &["--undo"]).status.success());
    assert_eq!(links(&bench), own);

    assert!(improve(&bench, &[]).status.success());
    let longer = up(&bench, &["--resume", "--set", "run.steps=42"]);
    assert_eq!(longer.summary()["steps"], 42);
    let [best, latest] = links(&bench);
    assert!(
        best.parse::<u64>().is_ok() && latest == "000042",
        "{best} {latest}"
    );
    assert!(bench.path("runs/run/adapters/improved-2").is_dir());
    let shown = status(&bench);
    assert!(shown.contains("no longer point to improved-2"), "{shown}");
    assert!(!shown.contains("the best adapter is"), "{shown}");

    // The corrections are kept, so they can be applied to the new adapter.
    assert!(improve(&bench, &["--tolerance", "4"]).status.success());
    assert_eq!(links(&bench), ["improved-3", "improved-3"]);
}
