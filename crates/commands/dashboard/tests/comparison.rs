//! Tests which runs the view Compare takes for seeds of one experiment.

use std::{fs, path::Path};

use serde_json::{Value, json};
use tina_dashboard::Runs;
use tina_run::{
    folder::LOCK,
    sweep_table::{RankedMember, SweepRow, SweepTable},
};

use crate::{
    api::get_json,
    browser_state::{add_run, edit_config},
    fake_run::{FakeRun, mark_as_fork, set_reward_versions},
};

fn comparison(folder: &Path) -> Value {
    get_json(&Runs::open(folder).unwrap(), "comparison")
}

#[tokio::test]
async fn only_runs_that_differ_in_nothing_but_their_seed_share_a_row() {
    let folder = tempfile::tempdir().unwrap();
    let first = [(0, "first")];
    for (name, seed, versions, is_correct) in [
        ("a", 1, &first[..], true),
        ("b", 2, &first, false),
        ("c-again", 1, &first, true),
        ("d-edited", 3, &[(0, "second")], false),
        ("e-edited", 1, &[(0, "second")], false),
        ("f-reloaded", 4, &[(0, "first"), (1, "second")], true),
        ("g-fork", 5, &first, true),
        ("h-fork", 6, &first, true),
    ] {
        let run = FakeRun::begin((1, 1));
        (1..=2).for_each(|step| run.step(step));
        run.evaluation(2, &[true, is_correct]);
        let run_dir = folder.path().join(name);
        fs::rename(run.end().await.path(), &run_dir).unwrap();
        edit_config(&run_dir, |config| config.run.seed = seed);
        set_reward_versions(&run_dir, versions);
        if name.ends_with("fork") {
            mark_as_fork(&run_dir, "a", 1, &format!("run.seed: was 1, is {seed}"));
        }
    }

    let found = comparison(folder.path());
    let rows = found["experiments"].as_array().unwrap().iter();
    let rows = rows.map(|row| json!([row["runs"], row["held_out"]["mean"], row["distinction"]]));
    let other_history = "differs from a in its forks or changes";
    let expected = json!([
        [["a", "b"], 0.75, null],
        [["c-again"], 1.0, "repeats a with the same seed"],
        [
            ["d-edited", "e-edited"],
            0.5,
            "differs from a in <b>.py (reward.0.path)"
        ],
        [["f-reloaded"], 1.0, other_history],
        [["g-fork", "h-fork"], 1.0, other_history],
    ]);
    assert_eq!(Value::from_iter(rows), expected);
}

#[tokio::test]
async fn a_sweep_says_when_its_table_is_missing_or_outdated() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join(LOCK), "").unwrap();
    add_run(folder.path(), "ranked", 2).await;
    add_run(folder.path(), "dropped", 1).await;
    let found = comparison(folder.path());
    assert!(found["remarks"].to_string().contains("no stored result"));
    assert_eq!(found["experiments"].as_array().unwrap().len(), 2);

    for (steps_done, is_outdated) in [(2, false), (1, true)] {
        let member = RankedMember {
            name: "ranked".to_owned(),
            run_id: Some("run-1".to_owned()),
            steps_done,
        };
        let table = SweepTable {
            title: String::new(),
            head: Default::default(),
            rows: vec![SweepRow {
                cells: Default::default(),
                members: vec![member],
            }],
            remarks: Vec::new(),
        };
        table.write(folder.path()).unwrap();

        let found = comparison(folder.path());
        assert_eq!(found["sweeps"][0]["rows"][0]["runs"], json!(["ranked"]));
        assert_eq!(found["experiments"][0]["runs"], json!(["dropped"]));
        let remarks = found["sweeps"][0]["remarks"].to_string();
        assert_eq!(remarks.contains("older than"), is_outdated, "{remarks}");
    }
}
