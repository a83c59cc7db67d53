//! Tests a journal whose file is damaged.

use std::{assert_matches, fs, path::PathBuf};

use tina_base::RoundId;
use tina_results::Completion;

use super::{tests::*, *};

/// Creates a closed journal with two complete steps and a partial third. Returns its path and the
/// state that a resumed run reads from it.
async fn journal(folder: &Path) -> (PathBuf, String) {
    let path = folder.join("run.db");
    let (journal, _) = open(&path, &config(&[])).unwrap();
    journal.write(start());
    for step in 1..=3 {
        let round = RoundId::train(step);
        let prompts = (0..4).map(|group| PromptRow {
            group: round.group(group),
            example_id: format!("p{group}"),
            text: "what?".repeat(20),
            reference: "1".into(),
            tokens: vec![1, 2, 3],
        });
        journal.write(JournalWrite::Prompts(prompts.collect()));
        for (group, index) in [(0, 0), (0, 1), (1, 0), (2, 0), (3, 1)] {
            let mut long = scored(round, group, index).wire().clone();
            long.tokens = (0..600).collect();
            long.logprobs = (0..600).map(|at| -0.001 * at as f32).collect();
            let long = Arc::new(Completion::new(long).unwrap());
            journal.write(JournalWrite::Completion(long));
        }
        if step < 3 {
            journal.write(self::step(step));
        }
    }
    journal.flush().await.unwrap();
    journal.close().await;
    let expected = state(&path).await.unwrap();
    (path, expected)
}

/// Returns the full resume state as text, for comparison.
async fn state(path: &Path) -> Result<String, JournalError> {
    let (journal, resumed) = open(path, &config(&[]))?;
    let mut text = format!("{resumed:?}");
    for step in 1..=3 {
        text += &format!("{:?}", batch(&journal, RoundId::train(step)).await?);
    }
    journal.close().await;
    Ok(text)
}

/// Writes the database without its write-ahead log, as a plain file copy would.
fn put(path: &Path, bytes: &[u8]) {
    for extension in ["db-wal", "db-shm"] {
        let _ = fs::remove_file(path.with_extension(extension));
    }
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn slow_a_damaged_journal_is_refused_or_as_it_was() {
    let folder = tempfile::tempdir().unwrap();
    let (path, expected) = journal(folder.path()).await;
    let whole = fs::read(&path).unwrap();
    assert!(whole.len() > 20 * 4096, "{} bytes", whole.len());
    let mut refused = 0;
    for at in (0..whole.len()).step_by(61).chain(0..120) {
        let mut flipped = whole.clone();
        flipped[at] ^= 1 << (at % 8);
        put(&path, &flipped);
        match state(&path).await {
            // The flipped bit is in unused space, so the state must be unchanged.
            Ok(found) => assert!(
                found == expected,
                "byte {at}: the corruption changed the state without an error"
            ),
            Err(_) => refused += 1,
        }
    }
    assert!(
        refused > whole.len() / 61 / 2,
        "only {refused} were noticed"
    );
}

#[tokio::test]
async fn a_torn_journal_is_refused_and_named_with_what_to_do() {
    let folder = tempfile::tempdir().unwrap();
    let (path, _) = journal(folder.path()).await;
    let whole = fs::read(&path).unwrap();
    // Start at 2 bytes, because SQLite treats a one-byte file as an empty, uninitialized database.
    for length in (2..whole.len()).step_by(1000) {
        put(&path, &whole[..length]);
        let error = state(&path).await.unwrap_err();
        assert_matches!(error, JournalError::Damaged(_));
        let text = error.to_string();
        let all = ["run.db", "Restore a backup", "--overwrite"];
        assert!(all.iter().all(|part| text.contains(part)), "{text}");
    }
}

#[tokio::test]
async fn a_zeroed_or_misplaced_database_page_never_gives_a_wrong_state() {
    let folder = tempfile::tempdir().unwrap();
    let (path, expected) = journal(folder.path()).await;
    let whole = fs::read(&path).unwrap();
    for page in 1..whole.len() / 4096 {
        let before = whole[(page - 1) * 4096..page * 4096].to_vec();
        for content in [vec![0; 4096], before] {
            let mut torn = whole.clone();
            torn[page * 4096..(page + 1) * 4096].copy_from_slice(&content);
            put(&path, &torn);
            if let Ok(found) = state(&path).await {
                assert!(found == expected, "page {page}");
            }
        }
    }
}

#[tokio::test]
async fn a_log_that_is_torn_gives_the_state_before() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let (journal, _) = open(&path, &config(&[])).unwrap();
    journal.write(start());
    journal.flush().await.unwrap();
    journal.write(step(1));
    journal.flush().await.unwrap();
    // Simulate a power failure by copying the database and its write-ahead log while they are open.
    let copy = folder.path().join("copy.db");
    let log = fs::read(path.with_extension("db-wal")).unwrap();
    let database = fs::read(&path).unwrap();
    for length in (0..log.len()).step_by(777) {
        put(&copy, &database);
        fs::write(copy.with_extension("db-wal"), &log[..length]).unwrap();
        // The recovered state must be one that existed at some point: uninitialized, empty, version
        // 0 or step 1.
        if let Ok((journal, resumed)) = open(&copy, &config(&[])) {
            let all = [version(0), version(1)];
            assert!(all.starts_with(&resumed.restored.versions), "{resumed:?}");
            journal.close().await;
        }
    }
}

#[test]
fn on_a_full_disk_nothing_is_half_written() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run.db");
    let config = fingerprint(&config(&[]));
    let mut store = JournalWriter::create(&path, "run", &config, "problems").unwrap();
    store.commit(&[start()]).unwrap();
    store.limit(2);
    let round = RoundId::train(1);
    let many: Vec<JournalWrite> = (0..80)
        .map(|group| JournalWrite::Completion(scored(round, group, 0)))
        .collect();
    let error = store.commit(&many).unwrap_err();
    assert!(error.to_string().contains("the disk is full"), "{error}");
    assert!(error.to_string().contains("free some space"), "{error}");
    assert_eq!(store.batch(round).unwrap(), []);
    store.limit(1000);
    store.commit(&many).unwrap();
    assert_eq!(store.batch(round).unwrap().len(), 80);
    store.check().unwrap();
}
