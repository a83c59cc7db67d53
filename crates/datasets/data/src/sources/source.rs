//! Parses `data.source`, which is a built-in task, local files, or files on the Hugging Face Hub.

use std::{fmt, path::PathBuf, str::FromStr};

use tina_config::scheme;

use super::{
    arithmetic,
    error::SourceNameError,
    file::{DatasetFormat, SourceFile, whole_file, without_gzip, without_selection},
    shards::{MAX_FILES, OpenRange},
};
use crate::{DataError, folder};

/// A source of examples.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A built-in task, written as `arithmetic:TASK`.
    Arithmetic { task: String },
    /// Files that are read in order.
    Files {
        text: String,
        /// One path, or several if the name contains a range such as `{00..09}`. A local path may
        /// be a directory or a glob pattern. See [`Source::files`].
        named: Vec<SourceFile>,
    },
}

impl FromStr for Source {
    type Err = DataError;

    fn from_str(text: &str) -> Result<Self, DataError> {
        if let Some(task) = text.strip_prefix("arithmetic:") {
            if !arithmetic::TASKS.contains(&task) {
                return Err(arithmetic::unknown(task));
            }
            return Ok(Self::Arithmetic {
                task: task.to_owned(),
            });
        }
        let bad = |error: SourceNameError| DataError::invalid(text, error);
        if text.is_empty() {
            return Err(bad(SourceNameError::Empty));
        }
        if scheme(text).is_some_and(|scheme| scheme != "hf") {
            return Err(bad(SourceNameError::UnknownScheme));
        }
        let file = |name: String| {
            DatasetFormat::from_extension(&name).map_err(&bad)?;
            Ok(if name.starts_with("hf:") {
                SourceFile::Hub(name.parse()?)
            } else {
                SourceFile::Local(PathBuf::from(name))
            })
        };
        let names = expand(text).map_err(&bad)?;
        let files: Result<Vec<SourceFile>, DataError> = names.into_iter().map(file).collect();
        Ok(Self::Files {
            text: text.to_owned(),
            named: files?,
        })
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arithmetic { task } => write!(f, "arithmetic:{task}"),
            Self::Files { text, .. } => f.write_str(text),
        }
    }
}

impl Source {
    /// Returns a short name, which is the task name or the file stem.
    pub fn name(&self) -> &str {
        match self {
            Self::Arithmetic { task } => task,
            Self::Files { text, .. } => {
                let text = without_gzip(without_selection(text)).trim_end_matches('/');
                let file = text.rsplit(['/', ':']).next().unwrap_or(text);
                file.rsplit_once('.').map_or(file, |(stem, _)| stem)
            }
        }
    }

    /// Returns the commit that the source's revision points to, if the source is on the Hub.
    pub fn hub_commit(&self) -> Result<Option<String>, DataError> {
        let Self::Files { named, .. } = self else {
            return Ok(None);
        };
        let Some(SourceFile::Hub(file)) = named.first() else {
            return Ok(None);
        };
        Ok(Some(whole_file(file).commit()?))
    }

    /// Lists the source's files, expanding directories and glob patterns (`*`, `?`, `[...]`, `**`)
    /// in name order. Built-in tasks have no files. Fails if a directory contains both training and
    /// test files.
    pub fn files(&self) -> Result<Vec<SourceFile>, DataError> {
        let Self::Files { text, named } = self else {
            return Ok(Vec::new());
        };
        if let (Some(range), [first]) = (OpenRange::find(text), &named[..]) {
            return range.files(first);
        }
        let found = named.iter().map(|file| match file {
            SourceFile::Local(path) => {
                folder::files(path).map_err(|error| DataError::invalid(text, error))
            }
            _ => Ok(vec![file.clone()]),
        });
        let found: Vec<Vec<SourceFile>> = found.collect::<Result<_, _>>()?;
        Ok(found.concat())
    }
}

/// Expands `part-{08..10}.jsonl` to `part-08.jsonl`, `part-09.jsonl` and `part-10.jsonl`. A name
/// without a range is returned unchanged, and a range without an end gives its first name.
fn expand(text: &str) -> Result<Vec<String>, SourceNameError> {
    if let Some(range) = OpenRange::find(text) {
        return Ok(vec![range.name(0)]);
    }
    let range = text.find('{').and_then(|open| {
        let close = open + text[open..].find('}')?;
        let (first, last) = text[open + 1..close].split_once("..")?;
        let is_number = |part: &str| {
            !part.is_empty() && part.len() <= 9 && part.bytes().all(|byte| byte.is_ascii_digit())
        };
        (is_number(first) && is_number(last)).then_some((open, close, first, last))
    });
    let Some((open, close, first, last)) = range else {
        return Ok(vec![text.to_owned()]);
    };
    let number = |part: &str| part.parse::<usize>().unwrap_or(usize::MAX);
    let (from, to) = (number(first), number(last));
    if from > to {
        return Err(SourceNameError::EmptyRange {
            first: first.to_owned(),
            last: last.to_owned(),
        });
    }
    if to - from >= MAX_FILES {
        return Err(SourceNameError::LongRange {
            first: first.to_owned(),
            last: last.to_owned(),
        });
    }
    let width = first.len();
    let (before, after) = (&text[..open], &text[close + 1..]);
    Ok((from..=to)
        .map(|number| format!("{before}{number:0width$}{after}"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn a_compressed_text_file_is_read_in_the_format_of_its_inner_name() {
        use std::io::Write as _;

        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("a.csv.gz");
        let file = File::create(&path).expect("a file");
        let mut packed = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
        packed
            .write_all(b"question,answer\n1?,one\n")
            .expect("written");
        packed.finish().expect("written");
        let source: Source = path.to_string_lossy().parse().expect("a source");
        assert_eq!(source.name(), "a");
        let rows = crate::first_rows(&source.files().expect("files")).expect("rows");
        assert_eq!(rows[0]["answer"], "one");
    }

    fn files(text: &str) -> Vec<String> {
        match text.parse::<Source>().expect(text) {
            Source::Files { named, .. } => named.iter().map(ToString::to_string).collect(),
            Source::Arithmetic { .. } => panic!("{text}: not files"),
        }
    }

    #[test]
    fn a_source_is_a_task_a_file_or_a_range_of_files() {
        let task: Source = "arithmetic:add1".parse().expect("a task");
        assert_eq!(
            (task.name(), task.to_string().as_str()),
            ("add1", "arithmetic:add1")
        );
        assert_eq!(files("/data/x.jsonl"), ["/data/x.jsonl"]);
        assert_eq!(files("hf:a/b@v1:c/d.parquet"), ["hf:a/b@v1:c/d.parquet"]);
        assert_eq!(
            files("hf:a/b:train-{00008..00010}-of-00011.parquet"),
            ["00008", "00009", "00010"].map(|n| format!("hf:a/b:train-{n}-of-00011.parquet"))
        );
        assert_eq!(files("x{9..10}.jsonl"), ["x9.jsonl", "x10.jsonl"]);
        assert_eq!(files("x{a..b}.jsonl"), ["x{a..b}.jsonl"]);
        let file: Source = "hf:a/b:c/train.parquet".parse().expect("a file");
        assert_eq!(file.name(), "train");
    }

    #[test]
    fn an_invalid_source_error_shows_the_expected_syntax() {
        for (text, word) in [
            ("", "must not be empty"),
            ("s3:bucket/x.jsonl", "neither arithmetic nor hf"),
            ("https://x/y.jsonl", "neither arithmetic nor hf"),
            ("hf:a/b", "write hf:ORG/NAME[@REVISION]:PATH"),
            ("arithmetic:addmax", "addmix"),
            ("x.numbers", "as CSV"),
            ("x.jsonl.zst", "JSON lines"),
            ("x.parquet.gz", "JSON lines"),
            ("x{3..1}.jsonl", "empty"),
            ("x{0..10000}.jsonl", "more than"),
        ] {
            let error = text.parse::<Source>().expect_err(text).to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }
}
