//! `data.source`: a built-in task, files of this machine, or files of the Hugging Face Hub.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{BufRead as _, ErrorKind},
    path::{Path, PathBuf},
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use tina_hub::DatasetFile;

use super::{
    DataError, ReaderVersion, arithmetic, csv, folder, json, labelled_lines, parquet,
    rows::Rows,
    text::{unicode, utf8_noting},
};
use tina_config::scheme;

/// Files that one source may name by a range.
const MAX_FILES: usize = 10_000;

/// Where problems come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// `arithmetic:TASK`, built in.
    Arithmetic { task: String },
    /// Files, read one after the other.
    Files {
        text: String,
        /// At least one; several where a range such as `{00..09}` stands in the name. A file of this machine may
        /// be a folder or a pattern: see [`Source::files`].
        named: Vec<SourceFile>,
    },
}

/// One file of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceFile {
    Local(PathBuf),
    Hub(DatasetFile),
}

/// How files are read, and what turned out about their text.
#[derive(Clone, Debug, Default)]
pub(super) struct FileReading {
    pub(super) version: ReaderVersion,
    /// Some text wasn't UTF-8, and was read as Windows-1252.
    pub(super) is_windows: Arc<AtomicBool>,
    /// The first line of a table, from 1, whose quoted text goes on over what may be several rows; 0: there is none.
    pub(super) doubtful_line: Arc<AtomicUsize>,
}

impl FileReading {
    pub(super) fn new(version: ReaderVersion) -> Self {
        Self {
            version,
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Json,
    Table,
    Parquet,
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
        let bad = |message: String| DataError::source(text, message);
        if text.is_empty() {
            return Err(bad("must not be empty".to_owned()));
        }
        if scheme(text).is_some_and(|scheme| scheme != "hf") {
            return Err(bad(
                "the part before the colon is neither arithmetic nor hf; write arithmetic:TASK, \
                 hf:ORG/NAME[@REV]:PATH, or a file's path"
                    .to_owned(),
            ));
        }
        let file = |name: String| {
            Format::of(&name).map_err(&bad)?;
            Ok(match name.starts_with("hf:") {
                true => SourceFile::Hub(name.parse()?),
                false => SourceFile::Local(PathBuf::from(name)),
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
    /// A short name: the task, or the file's name without folder and extension.
    pub fn name(&self) -> &str {
        match self {
            Self::Arithmetic { task } => task,
            Self::Files { text, .. } => {
                let text = text.trim_end_matches('/');
                let file = text.rsplit(['/', ':']).next().unwrap_or(text);
                file.rsplit_once('.').map_or(file, |(stem, _)| stem)
            }
        }
    }

    /// The files that there are: those of a folder, or whose names fit a pattern (`*`, `?`, `[...]`, `**`), by name.
    /// Built-in problems have none.
    /// A folder with problems both to train and to test on is an error.
    pub fn files(&self) -> Result<Vec<SourceFile>, DataError> {
        let Self::Files { text, named } = self else {
            return Ok(Vec::new());
        };
        let found = named.iter().map(|file| match file {
            SourceFile::Local(path) => {
                folder::files(path).map_err(|message| DataError::source(text, message))
            }
            SourceFile::Hub(_) => Ok(vec![file.clone()]),
        });
        let found: Vec<Vec<SourceFile>> = found.collect::<Result<_, _>>()?;
        Ok(found.concat())
    }
}

impl fmt::Display for SourceFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => write!(f, "{}", path.display()),
            Self::Hub(file) => write!(f, "{file}"),
        }
    }
}

impl SourceFile {
    /// The file's name without folder and extension.
    pub(super) fn stem(&self) -> String {
        let path = match self {
            Self::Local(path) => path,
            Self::Hub(file) => Path::new(&file.path),
        };
        let stem = path.file_stem().unwrap_or_default();
        stem.to_string_lossy().into_owned()
    }

    /// Where it is on this machine; a file of the Hub is fetched first, where the cache lacks it.
    pub(super) fn path(&self) -> Result<PathBuf, DataError> {
        Ok(match self {
            Self::Local(path) => path.clone(),
            Self::Hub(file) => file.fetch()?,
        })
    }

    /// What the numbers in its fields stand for, where the file says it.
    pub(super) fn labels(&self) -> Option<BTreeMap<String, Vec<String>>> {
        let is_table = Format::of(&self.to_string()) == Ok(Format::Parquet);
        parquet::labels(&self.path().ok().filter(|_| is_table)?)
    }

    /// Reads the file row by row; a file of the Hub is fetched first, where the cache lacks it.
    ///
    /// `wanted`: the fields that will be looked at; others may be left out of the rows, which saves
    /// much where rows are long. Empty: all.
    pub fn rows(&self, wanted: &[String]) -> Result<Rows, DataError> {
        self.rows_as(wanted, &FileReading::default())
    }

    /// [`SourceFile::rows`], read in this way.
    pub(super) fn rows_as(&self, wanted: &[String], how: &FileReading) -> Result<Rows, DataError> {
        let path = self.path()?;
        let name = self.to_string();
        let format = Format::of(&name).map_err(|message| DataError::source(&name, message))?;
        if format == Format::Parquet {
            return parquet::rows(&path, &name, wanted, how);
        }
        let input = File::open(&path).and_then(|file| {
            if how.version < ReaderVersion::WithParts {
                return unicode(file);
            }
            let is_windows = how.is_windows.clone();
            utf8_noting(file, move || is_windows.store(true, Ordering::Relaxed))
        });
        let has_ending = EXTENSIONS.iter().any(|end| name.ends_with(end));
        let is_repository = !has_ending && tina_hub::repository_name(&name).is_ok();
        let mut input = input.map_err(|source| match source.kind() {
            ErrorKind::NotFound if is_repository => DataError::source(
                &name,
                "no such file; that of a dataset on the Hugging Face hub is written hf:ORG/NAME:PATH",
            ),
            _ => DataError::unreadable(&name, source),
        })?;
        let start = input.fill_buf();
        let start = start.map_err(|error| DataError::unreadable(&name, error))?;
        match format {
            Format::Json if labelled_lines::are_in(start) => Ok(labelled_lines::rows(input, &name)),
            Format::Json if !csv::is_table(start) => json::rows(input, &name, how),
            _ => csv::rows(input, &name, how),
        }
    }
}

/// Extensions of files that are read, in a folder.
pub(super) const EXTENSIONS: [&str; 7] =
    ["jsonl", "ndjson", "json", "csv", "tsv", "tab", "parquet"];

/// In lower case; empty where there is none.
pub(super) fn extension(path: &Path) -> String {
    let extension = path.extension().unwrap_or_default();
    extension.to_string_lossy().to_lowercase()
}

impl Format {
    /// By the file's extension; what has none of the known is JSON, or text with tabs.
    fn of(name: &str) -> Result<Self, String> {
        let extension = extension(Path::new(name));
        match extension.as_str() {
            "parquet" => Ok(Self::Parquet),
            "csv" | "tsv" | "tab" => Ok(Self::Table),
            "xlsx" | "xls" | "ods" | "numbers" => Err(format!(
                ".{extension} files are not read: save the table as CSV (UTF-8)"
            )),
            "arrow" | "feather" | "gz" | "zst" | "bz2" | "xz" | "zip" => Err(format!(
                ".{extension} files are not read: JSON lines (.jsonl), .json, .csv, .tsv and .parquet are"
            )),
            _ => Ok(Self::Json),
        }
    }
}

/// `part-{08..10}.jsonl` is `part-08.jsonl`, `part-09.jsonl`, `part-10.jsonl`; a text without a
/// range is itself.
fn expand(text: &str) -> Result<Vec<String>, String> {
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
        return Err(format!("the range {{{first}..{last}}} is empty"));
    }
    if to - from >= MAX_FILES {
        return Err(format!(
            "the range {{{first}..{last}}} has more than {MAX_FILES} files"
        ));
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
    fn what_is_no_source_says_what_would_be() {
        for (text, word) in [
            ("", "must not be empty"),
            ("s3:bucket/x.jsonl", "neither arithmetic nor hf"),
            ("https://x/y.jsonl", "neither arithmetic nor hf"),
            ("hf:a/b", "write hf:ORG/NAME[@REVISION]:PATH"),
            ("arithmetic:addmax", "addmix"),
            ("x.xlsx", "as CSV"),
            ("x.jsonl.gz", "JSON lines"),
            ("x{3..1}.jsonl", "empty"),
            ("x{0..10000}.jsonl", "more than"),
        ] {
            let error = text.parse::<Source>().expect_err(text).to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }
}
