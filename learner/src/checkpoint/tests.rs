use tina_proto::v1::StepMetrics;

use super::*;

/// Builds a checkpoint for `step`, with adapter bytes that are derived from the step number.
fn checkpoint(step: u64) -> Checkpoint {
    let adapter = |step: u64| format!("adapter {step}").into_bytes();
    let version = PolicyVersion::from_bytes(step, &adapter(step));
    let parent = step
        .checked_sub(1)
        .map(|s| PolicyVersion::from_bytes(s, &adapter(s)));
    let metrics = StepMetrics {
        loss: Some(0.1 + 0.2),
        ..Default::default()
    };
    let result = StepResult {
        version: Some(version.clone()),
        metrics: Some(metrics),
        ..Default::default()
    };
    Checkpoint {
        reference: None,
        model_digest: "00ff".to_owned(),
        version,
        parent,
        updates: step * 2,
        adapter: adapter(step).into(),
        optimizer: vec![step as u8; 100],
        result: (step > 0).then_some(result),
    }
}

fn store_with(steps: std::ops::RangeInclusive<u64>) -> (tempfile::TempDir, CheckpointStore) {
    let folder = tempfile::tempdir().unwrap();
    let store = CheckpointStore::new(folder.path().join("checkpoints"), "run");
    let retention = Retention {
        count: 2,
        end_of_sft: 0,
    };
    for step in steps {
        store.save(&checkpoint(step)).unwrap();
        store.thin(step, retention).unwrap();
    }
    (folder, store)
}

fn newest(store: &CheckpointStore, resume: u64) -> Option<Checkpoint> {
    store
        .newest(&checkpoint(resume).version, &mut Vec::new())
        .unwrap()
}

#[test]
fn what_is_read_is_what_was_written() {
    let (_folder, store) = store_with(0..=0);
    assert_eq!(newest(&store, 0), Some(checkpoint(0)));
    store.save(&checkpoint(1)).unwrap();
    assert_eq!(newest(&store, 1), Some(checkpoint(1)));
}

#[test]
fn the_newest_two_are_kept() {
    let (_folder, store) = store_with(1..=5);
    let steps: Vec<u64> = store
        .list()
        .unwrap()
        .into_iter()
        .map(|(step, _)| step)
        .collect();
    assert_eq!(steps, [4, 5]);
    assert_eq!(fs::read_dir(store.folder()).unwrap().count(), 2);
}

#[test]
fn resuming_uses_the_checkpoint_that_follows_the_recorded_version() {
    let (_folder, store) = store_with(1..=5);
    assert_eq!(newest(&store, 4), Some(checkpoint(5)));
    assert_eq!(newest(&store, 5), Some(checkpoint(5)));
    assert_eq!(newest(&store, 9), Some(checkpoint(5)));
    assert_eq!(newest(&store, 2), None);
}

#[test]
fn a_checkpoint_that_does_not_agree_with_the_record_is_passed_over() {
    let (_folder, store) = store_with(4..=5);
    let other = PolicyVersion::from_bytes(5, b"another adapter");
    assert_eq!(
        store.newest(&other, &mut Vec::new()).unwrap(),
        Some(checkpoint(4))
    );
    let other = PolicyVersion::from_bytes(4, b"another adapter");
    assert_eq!(store.newest(&other, &mut Vec::new()).unwrap(), None);
}

#[test]
fn any_damage_to_any_file_falls_back_to_the_one_before() {
    let (_folder, store) = store_with(4..=5);
    let newer = store.list().unwrap()[1].1.clone();
    for name in [ADAPTER, OPTIMIZER, STATE, RESULT, SUMS] {
        let path = newer.join(name);
        let whole = fs::read(&path).unwrap();
        let falls_back = |what: &str| {
            assert_eq!(newest(&store, 5), Some(checkpoint(4)), "{name}: {what}");
        };
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(&path, flipped).unwrap();
            // The final newline of SHA256SUMS is not significant.
            if name != SUMS || at + 1 < whole.len() {
                falls_back(&format!("a bit of byte {at} flipped"));
            }
            fs::write(&path, &whole[..at]).unwrap();
            if name != SUMS || at + 1 < whole.len() {
                falls_back(&format!("torn at byte {at}"));
            }
        }
        if name != SUMS {
            fs::write(&path, [&whole[..], b"x"].concat()).unwrap();
            falls_back("a byte too many");
        }
        fs::remove_file(&path).unwrap();
        falls_back("missing");
        fs::write(&path, &whole).unwrap();
        assert_eq!(newest(&store, 5), Some(checkpoint(5)));
    }
    fs::remove_dir_all(&newer).unwrap();
    assert_eq!(newest(&store, 5), Some(checkpoint(4)));
}

#[test]
fn with_every_checkpoint_damaged_there_is_none() {
    let (_folder, store) = store_with(4..=5);
    for (_, path) in store.list().unwrap() {
        fs::write(path.join(ADAPTER), b"another").unwrap();
    }
    assert_eq!(newest(&store, 5), None);
}

#[test]
fn an_interrupted_write_is_cleaned_up_and_the_previous_checkpoint_is_used() {
    let (_folder, store) = store_with(1..=1);
    let torn = store
        .folder()
        .join(format!("{TEMPORARY}{}", store.names.name(2)));
    fs::create_dir(&torn).unwrap();
    fs::write(torn.join(ADAPTER), b"half").unwrap();
    assert_eq!(newest(&store, 1), Some(checkpoint(1)));
    store.save(&checkpoint(2)).unwrap();
    assert!(!torn.exists());
    assert_eq!(newest(&store, 2), Some(checkpoint(2)));
}

#[test]
fn a_step_made_again_replaces_what_came_after_it() {
    let (_folder, store) = store_with(1..=5);
    store.save(&checkpoint(4)).unwrap();
    store.remove_after(4).unwrap();
    let steps: Vec<u64> = store
        .list()
        .unwrap()
        .into_iter()
        .map(|(step, _)| step)
        .collect();
    assert_eq!(steps, [4]);
}

#[test]
fn another_run_in_the_same_folder_is_left_alone() {
    let (_folder, store) = store_with(1..=2);
    let other = CheckpointStore::new(store.folder(), "other");
    assert_eq!(
        other
            .newest(&checkpoint(2).version, &mut Vec::new())
            .unwrap(),
        None
    );
    for step in 1..=3 {
        other.save(&checkpoint(step)).unwrap();
    }
    assert_eq!(newest(&store, 2), Some(checkpoint(2)));
}

#[test]
fn two_learners_can_save_the_same_steps_at_once() {
    let (_folder, store) = store_with(0..=0);
    let retention = Retention {
        count: 2,
        end_of_sft: 0,
    };
    let save_all = || {
        for step in 1..=20 {
            store.save(&checkpoint(step)).unwrap();
            store.thin(step, retention).unwrap();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(save_all);
        save_all();
    });
    assert_eq!(newest(&store, 20), Some(checkpoint(20)));
}
