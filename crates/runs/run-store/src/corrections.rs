//! Keeps a run's corrections in the store. Users add and delete them on any machine, so a folder's rows
//! are merged with the stored ones before they replace those.

use std::{collections::HashSet, fs, io, path::Path};

use tina_base::atomic_file::replace_file;
use tina_run::{corrections::lock_corrections, folder::CORRECTIONS_FILE};

/// The store's corrections as this folder last saw them. Without them, a row that was deleted on one
/// side would look as if the other side had added it.
const LAST_SEEN_FILE: &str = ".corrections.stored";

/// Applies to the folder what other machines have changed in the `stored` corrections.
pub(crate) fn take_stored(folder: &Path, stored: &[u8]) -> io::Result<()> {
    let path = folder.join(CORRECTIONS_FILE);
    let _lock = lock_corrections(&path)?;
    let last_seen = read_or_empty(&folder.join(LAST_SEEN_FILE))?;
    let local = read_or_empty(&path)?;

    let merged = merge(&local, stored, &last_seen);
    if merged != local {
        // If the file is a symbolic link, the link is kept and its target is replaced.
        replace_file(&path.canonicalize().unwrap_or(path), merged)?;
    }
    replace_file(&folder.join(LAST_SEEN_FILE), stored)
}

/// Copies the corrections into a snapshot. A hard link would change with the next row that is appended.
pub(crate) fn add_to_snapshot(folder: &Path, stage: &Path) -> io::Result<()> {
    let path = folder.join(CORRECTIONS_FILE);
    if !path.exists() && !folder.join(LAST_SEEN_FILE).exists() {
        return Ok(());
    }
    let _lock = lock_corrections(&path)?;
    fs::write(stage.join(CORRECTIONS_FILE), read_or_empty(&path)?)
}

/// Records that the store now has the corrections of the snapshot in `stage`.
pub(crate) fn mark_stored(folder: &Path, stage: &Path) -> io::Result<()> {
    let saved = stage.join(CORRECTIONS_FILE);
    if !saved.exists() {
        return Ok(());
    }
    fs::rename(saved, folder.join(LAST_SEEN_FILE))
}

/// Merges the corrections of an outdated `folder` into the `restored` one that replaces it.
pub(crate) fn carry_over(folder: &Path, restored: &Path) -> io::Result<()> {
    let path = restored.join(CORRECTIONS_FILE);
    let local = read_or_empty(&folder.join(CORRECTIONS_FILE))?;
    if !path.exists() {
        return if local.is_empty() {
            Ok(())
        } else {
            fs::write(path, local)
        };
    }

    let stored = fs::read(&path)?;
    let last_seen = read_or_empty(&folder.join(LAST_SEEN_FILE))?;
    fs::write(path, merge(&local, &stored, &last_seen))?;
    fs::write(restored.join(LAST_SEEN_FILE), stored)
}

/// The store's new rows come first, because a later row replaces an earlier one for the same input.
fn merge(local: &[u8], stored: &[u8], last_seen: &[u8]) -> Vec<u8> {
    if stored == last_seen || stored == local {
        return local.to_vec();
    }
    if local == last_seen {
        return stored.to_vec();
    }

    let [in_local, in_stored, seen] =
        [local, stored, last_seen].map(|text| rows(text).collect::<HashSet<_>>());
    let of_store = rows(stored).filter(|row| in_local.contains(row) || !seen.contains(row));
    let added = rows(local).filter(|row| !in_stored.contains(row) && !seen.contains(row));
    let mut merged = Vec::new();
    for row in of_store.chain(added) {
        merged.extend_from_slice(row);
        merged.push(b'\n');
    }
    merged
}

fn rows(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.filter(|line| !line.is_empty())
}

fn read_or_empty(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_either_side_has_added_stay_and_deleted_ones_go() {
        for [local, stored, last_seen, expected] in [
            ["", "a\n", "", "a\n"],
            ["b", "a\n", "", "a\nb\n"],
            ["b\n", "a\nb\n", "a\nb\n", "b\n"],
            ["a\nb\n", "b\n", "a\nb\n", "b\n"],
            ["b\r\nc\r\nx\r\n", "a\nc\ny\n", "a\nb\nc\n", "c\ny\nx\n"],
        ] {
            let merged = merge(local.as_bytes(), stored.as_bytes(), last_seen.as_bytes());
            assert_eq!(String::from_utf8(merged).unwrap(), expected, "{local:?}");
        }
    }
}
