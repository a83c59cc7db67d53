//! Limits the length of a line in a text dataset, so that a file without line breaks can't exhaust
//! the memory.

use std::io::{Error, Read, Result};

/// The maximum length of a line. Rows with large test cases or embedded images stay below it.
const MAX_LINE_MEGABYTES: usize = 256;

/// A reader that fails as soon as a line is too long.
pub(crate) struct LineLimit<R> {
    input: R,
    megabytes: usize,
    /// The number of the current line, and how many of its bytes have been read.
    line: usize,
    length: usize,
    /// Whether the first line starts like JSON, once that is known. It may then be a whole document
    /// with any number of rows, so it isn't limited.
    starts_with_json: Option<bool>,
}

impl<R> LineLimit<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input,
            megabytes: MAX_LINE_MEGABYTES,
            line: 1,
            length: 0,
            starts_with_json: None,
        }
    }
}

impl<R: Read> Read for LineLimit<R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let count = self.input.read(buffer)?;
        let block = &buffer[..count];
        if self.starts_with_json.is_none() {
            // This passes over byte-order marks, spaces and the zeros of UTF-16.
            let first = block.iter().find(|byte| byte.is_ascii_graphic());
            self.starts_with_json = first.map(|first| b"[{".contains(first));
        }
        self.line += memchr::memchr_iter(b'\n', block).count();
        self.length = match memchr::memrchr2(b'\n', b'\r', block) {
            Some(end) => count - end - 1,
            None => self.length + count,
        };
        let is_document = self.line == 1 && self.starts_with_json == Some(true);
        if self.length > self.megabytes << 20 && !is_document {
            return Err(Error::other(format!(
                "line {} is longer than {} MB; remove it, or check that the file is a dataset",
                self.line, self.megabytes
            )));
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn copy(input: impl Read) -> Result<u64> {
        let mut limited = LineLimit {
            megabytes: 1,
            ..LineLimit::new(input)
        };
        io::copy(&mut limited, &mut io::sink())
    }

    #[test]
    fn an_endless_line_is_refused_with_its_number() {
        let error = copy(b"{}\n{}\n".chain(io::repeat(b'x'))).unwrap_err();
        assert!(error.to_string().starts_with("line 3 is longer than 1 MB"));
        assert!(copy(io::repeat(0)).is_err());
    }

    #[test]
    fn many_lines_and_a_json_document_on_one_line_are_not_limited() {
        for end in ["\n", "\r"] {
            let text = format!("question,answer{end}").repeat(1 << 17);
            assert_eq!(copy(text.as_bytes()).unwrap(), 2 << 20);
        }
        let document = "\u{feff} ["
            .as_bytes()
            .chain(io::repeat(b' ').take(2 << 20));
        assert!(copy(document).is_ok());
    }
}
