//! Reads what a log has gained since a client last read it.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::Path,
};

use serde::Serialize;

use crate::DashboardError;

/// How many bytes of a log are read at most, counted from its end.
pub(crate) const TAIL_BYTES: u64 = 200_000;

/// The bytes of a log from `start` up to `end`.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct LogPart {
    start: u64,
    end: u64,
    text: String,
}

/// The part starts after `offset` if the log has grown by too much, and before it if the log was replaced.
pub(crate) fn after(path: &Path, offset: u64) -> Result<LogPart, DashboardError> {
    read(path, offset).map_err(|source| DashboardError::File {
        path: path.to_owned(),
        source,
    })
}

fn read(path: &Path, offset: u64) -> io::Result<LogPart> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let wanted = if offset > length { 0 } else { offset };
    let mut start = wanted.max(length.saturating_sub(TAIL_BYTES));
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;

    if start > wanted
        && let Some(line_end) = bytes.iter().position(|byte| *byte == b'\n')
        && line_end + 1 < bytes.len()
    {
        bytes.drain(..=line_end);
        start += line_end as u64 + 1;
    }
    // The rest of the last character may not have been written yet.
    let invalid_end = bytes.utf8_chunks().last().map(|chunk| chunk.invalid());
    bytes.truncate(bytes.len() - invalid_end.map_or(0, <[u8]>::len));
    Ok(LogPart {
        start,
        end: start + bytes.len() as u64,
        text: String::from_utf8_lossy(&bytes).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_log_is_continued_at_whole_characters_and_cut_at_whole_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let part = |content: &[u8], offset| {
            fs::write(file.path(), content).unwrap();
            let part = read(file.path(), offset).unwrap();
            (part.start, part.end, part.text)
        };
        assert_eq!(part(b"a\na\n\xc3", 2), (2, 4, "a\n".to_owned()));
        assert_eq!(part("a\na\né".as_bytes(), 4), (4, 6, "é".to_owned()));
        assert_eq!(part(b"new\n", 6), (0, 4, "new\n".to_owned()));

        let long = "ab\n".repeat(100_000);
        let (start, end, text) = part(long.as_bytes(), 3);
        assert_eq!((start, end), (100_002, 300_000));
        assert_eq!(text, long[100_002..]);
    }
}
