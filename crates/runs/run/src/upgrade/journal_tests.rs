//! Tests reading and upgrading the journals of earlier releases.

use std::{assert_matches, fs, path::PathBuf};

use super::*;

/// Copies the schema 3 journal written by release a161531. Returns its path, its fingerprint and
/// its dataset digest.
fn schema_3_journal(folder: &Path) -> (PathBuf, String, String) {
    let stored = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../tests/stored/a161531/runs/ended/run.db"
    );
    let path = folder.join("run.db");
    fs::copy(stored, &path).unwrap();
    let store = JournalWriter::open(&path).unwrap().unwrap();
    let (config, problems) = (store.config().unwrap(), store.dataset_digest().unwrap());
    (path, config, problems)
}

#[tokio::test]
async fn a_journal_of_schema_3_is_brought_up_to_date_when_its_run_is_resumed() {
    let folder = tempfile::tempdir().unwrap();
    let (path, config, problems) = schema_3_journal(folder.path());
    let schema = || {
        let db = rusqlite::Connection::open(&path).unwrap();
        let select = "SELECT value FROM meta WHERE key = 'schema'";
        db.query_row(select, [], |row| row.get::<_, String>(0))
            .unwrap()
    };
    let steps = |reader: &JournalReader| reader.steps(0).unwrap();
    let before = steps(&JournalReader::open(&path).unwrap().unwrap());
    assert_eq!((before.len(), &*schema()), (4, "3"));
    let (journal, resumed) = Journal::open(&path, &config, &problems, "", |_| {}).unwrap();
    assert_eq!(resumed.restored.versions.len(), 5);
    let mismatch = v1::LogprobsApart {
        group_id: 1,
        sample_index: 2,
        thousandths: vec![3, 0],
    };
    journal.write(JournalWrite::LogprobMismatch(vec![mismatch]));
    journal.close().await;
    assert_eq!(schema(), SCHEMA_VERSION.to_string());
    let reader = JournalReader::open(&path).unwrap().unwrap();
    assert_eq!(steps(&reader), before);
    assert_eq!(
        reader.logprob_mismatch(GroupId::from_wire(1)).unwrap()[&2],
        [3]
    );
    // The upgraded journal opens like a newly created one.
    Journal::open(&path, &config, &problems, "", |_| {}).unwrap();
}

#[test]
fn a_migration_that_fails_leaves_the_journal_as_it_was() {
    let folder = tempfile::tempdir().unwrap();
    let (path, config, _) = schema_3_journal(folder.path());
    let mut store = JournalWriter::open(&path).unwrap().unwrap();
    store.limit(0);
    let error = store.upgrade().unwrap_err();
    assert!(error.to_string().contains("the disk is full"), "{error}");
    drop(store);
    let store = JournalWriter::open(&path).unwrap().unwrap();
    store.check().unwrap();
    assert_eq!(store.config().unwrap(), config);
    assert_eq!(store.meta("schema").unwrap().as_deref(), Some("3"));
}

#[test]
fn a_damaged_journal_of_schema_3_is_refused_and_stays_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    let (path, config, problems) = schema_3_journal(folder.path());
    let mut bytes = fs::read(&path).unwrap();
    let text = b"say 3";
    let at = bytes.windows(text.len()).position(|bytes| bytes == text);
    bytes[at.unwrap()] ^= 1;
    fs::write(&path, &bytes).unwrap();
    let error = Journal::open(&path, &config, &problems, "", |_| {}).unwrap_err();
    assert_matches!(error, JournalError::Damaged(_));
    assert!(fs::read(&path).unwrap() == bytes);
}
