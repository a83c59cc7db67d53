//! Buffers the first rows of a text file, from which its format and layout are detected.

use std::io::{BufRead as _, BufReader, Cursor, Read as _, Result};

use super::text::{BUFFER, Text};
use crate::ReaderOptions;

/// No format looks at more rows than these.
const ROWS: usize = 1_000;
/// After a stray quote, no row would ever end.
const MAX_BYTES: u64 = 32 << 20;
/// Options without `whole_rows` look at this many bytes, if they read XML's declaration.
const SHORT_START: u64 = 8 << 10;

/// Returns the same text, whose first `fill_buf` gives whole rows, however long their cells are.
pub(crate) fn buffer_first_rows(mut input: Text, options: &ReaderOptions) -> Result<Text> {
    let mut start = Vec::new();
    if options.whole_rows {
        let mut limited = input.by_ref().take(MAX_BYTES);
        let (mut rows, mut quotes) = (0, 0);
        while rows < ROWS
            && let length @ 1.. = limited.read_until(b'\n', &mut start)?
        {
            quotes += memchr::memchr_iter(b'"', &start[start.len() - length..]).count();
            rows += usize::from(quotes % 2 == 0);
        }
    } else if options.xml_encodings_and_breaks {
        input.by_ref().take(SHORT_START).read_to_end(&mut start)?;
    }
    let capacity = start.len().max(BUFFER);
    let input = Cursor::new(start).chain(input);
    Ok(BufReader::with_capacity(capacity, Box::new(input)))
}
