//! Finds all the numbered files (shards) of a dataset, and notices if a source names only some.

use std::path::Path;

use regex::regex;

use crate::{DataError, SourceFile};

/// Maximum number of files in a range such as `{00..09}`.
pub(super) const MAX_FILES: usize = 10_000;

/// A name with a range that has no end, such as `train/{0000..}.parquet`.
pub(super) struct OpenRange<'a> {
    before: &'a str,
    first: usize,
    width: usize,
    after: &'a str,
}

impl<'a> OpenRange<'a> {
    pub(super) fn find(text: &'a str) -> Option<Self> {
        let (start, after) = text.split_once("..}")?;
        let (before, digits) = start.rsplit_once('{')?;
        Some(Self {
            before,
            first: digits.parse::<u32>().ok()? as usize,
            width: digits.len(),
            after,
        })
    }

    /// Returns the name of the file at this position in the range.
    pub(super) fn name(&self, position: usize) -> String {
        let number = self.first + position;
        format!(
            "{}{number:0width$}{}",
            self.before,
            self.after,
            width = self.width
        )
    }

    /// Lists the files up to the first missing one. `first` is always listed, so that reading it
    /// reports a wrong name.
    pub(super) fn files(&self, first: &SourceFile) -> Result<Vec<SourceFile>, DataError> {
        let later = (1..=MAX_FILES).map(|position| self.name(position));
        let mut files = vec![first.clone()];
        if let SourceFile::Hub(first) = first {
            let paths = later
                .clone()
                .filter_map(|name| Some(name.rsplit_once(':')?.1.to_owned()));
            for name in later.take(first.count_existing(paths)?) {
                files.push(SourceFile::Hub(name.parse()?));
            }
        } else {
            let local = later.map(|name| SourceFile::Local(name.into()));
            files.extend(local.take_while(|file| file.path().as_deref().is_ok_and(Path::exists)));
        }

        if files.len() > MAX_FILES {
            let message = format!("the range has more than {MAX_FILES} files");
            return Err(DataError::source(first.to_string(), message));
        }
        Ok(files)
    }
}

/// Returns a warning if the Hub has a shard after the last of these files.
pub(super) fn unread_shards_warning(files: &[SourceFile]) -> Option<String> {
    let SourceFile::Hub(last) = files.last()? else {
        return None;
    };
    let shard = regex!(r"^(.*[/_.-]|)(0[0-9]+)(\.[a-z.]+)$");
    let counted = regex!(r"^(.*-)([0-9]+)(-of-[0-9]+.*)$");
    let parts = counted
        .captures(&last.path)
        .or_else(|| shard.captures(&last.path))?;
    let (_, [before, digits, after]) = parts.extract();

    let width = digits.len();
    let number = digits.parse::<u32>().ok()? as usize + 1;
    let next = format!("{before}{number:0width$}{after}");
    let first = number.saturating_sub(files.len());
    last.has_sibling(&next).then(|| {
        format!(
            "only a part of the dataset is read, because it continues in {next}; to read the rest \
             too, write the path as {before}{{{first:0width$}..}}{after}"
        )
    })
}
