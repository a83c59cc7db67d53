//! Parses `data.source`, which is a built-in task, local files, or files on the Hugging Face Hub.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{BufRead as _, BufReader, Cursor, ErrorKind, Read},
    path::{Path, PathBuf},
    str::FromStr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;
use tina_config::scheme;
use tina_http_client::hub::DatasetFile;

use super::{arithmetic, shards::OpenRange};
use crate::{
    DataError, LabelledFile, PairedFiles, ReaderOptions, folder,
    formats::{
        conll, csv, explode, json, labelled_lines,
        line_limit::LineLimit,
        parallel, parquet, separated,
        text::{Text, unicode, utf8_noting},
        workbook, xml,
    },
    rows::Rows,
};

/// Maximum number of files in a range such as `{00..09}`.
pub(super) const MAX_FILES: usize = 10_000;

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

/// One file of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceFile {
    Local(PathBuf),
    Hub(DatasetFile),
    /// One text in a folder that has a subfolder for each label.
    Labelled(LabelledFile),
    /// Two or more line-aligned files, each of which is a column.
    Parallel(Vec<PathBuf>),
    /// The files of one example, each of which is a cell.
    Paired(PairedFiles),
}

/// The state for reading dataset files: the options, and the warnings collected so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileReading {
    pub(crate) options: &'static ReaderOptions,
    /// Set if some text was decoded as Windows-1252 because it isn't UTF-8.
    pub(crate) is_windows: Arc<AtomicBool>,
    /// The 1-based line number of the first quoted CSV field that appears to contain other table
    /// rows, which suggests a stray quote. It is 0 if there is no such field.
    pub(crate) doubtful_line: Arc<AtomicUsize>,
    /// Warnings about data that was left unread, such as the other sheets of a workbook.
    warnings: Arc<Mutex<Vec<String>>>,
}

impl FileReading {
    pub(crate) fn new(options: &'static ReaderOptions) -> Self {
        Self {
            options,
            ..Self::default()
        }
    }

    pub(crate) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        warnings.push(warning);
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut warnings)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DatasetFormat {
    Json,
    Table,
    Parquet,
    Workbook,
    Conll,
    Xml,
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
                folder::files(path).map_err(|message| DataError::source(text, message))
            }
            _ => Ok(vec![file.clone()]),
        });
        let found: Vec<Vec<SourceFile>> = found.collect::<Result<_, _>>()?;
        Ok(found.concat())
    }
}

/// Returns the file that a source names, without its selection of a sheet or a list.
fn whole_file(file: &DatasetFile) -> DatasetFile {
    DatasetFile {
        path: without_selection(&file.path).to_owned(),
        ..file.clone()
    }
}

impl fmt::Display for SourceFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => write!(f, "{}", path.display()),
            Self::Hub(file) => write!(f, "{file}"),
            Self::Labelled(file) => write!(f, "{}", file.path.display()),
            Self::Parallel(paths) => write!(f, "{}", paths[0].with_extension("*").display()),
            Self::Paired(example) => write!(f, "{}", example.files[0].1.display()),
        }
    }
}

impl SourceFile {
    /// Returns the file name without directory and extension.
    pub(crate) fn stem(&self) -> String {
        let path = match self {
            Self::Local(path) => path,
            Self::Hub(file) => Path::new(&file.path),
            Self::Labelled(file) => &file.path,
            Self::Parallel(paths) => &paths[0],
            Self::Paired(example) => &example.files[0].1,
        };
        let stem = path.file_stem().unwrap_or_default();
        stem.to_string_lossy().into_owned()
    }

    /// Returns the local path, after downloading the file from the Hub if it isn't cached.
    pub(crate) fn path(&self) -> Result<PathBuf, DataError> {
        Ok(match self {
            Self::Local(path) => match path.to_str() {
                Some(name) => without_selection(name).into(),
                None => path.clone(),
            },
            Self::Hub(file) => whole_file(file).fetch()?,
            Self::Labelled(file) => file.path.clone(),
            Self::Parallel(paths) => paths[0].clone(),
            Self::Paired(example) => example.files[0].1.clone(),
        })
    }

    /// Returns the local path of every file that the rows come from.
    pub(crate) fn paths(&self) -> Result<Vec<PathBuf>, DataError> {
        match self {
            Self::Parallel(paths) => Ok(paths.clone()),
            Self::Paired(example) => {
                Ok(example.files.iter().map(|(_, path)| path.clone()).collect())
            }
            _ => Ok(vec![self.path()?]),
        }
    }

    /// Returns the class names of integer label columns, if the file's metadata has them.
    pub(crate) fn labels(&self) -> Option<BTreeMap<String, Vec<String>>> {
        parquet::labels(&self.parquet_path()?)
    }

    /// Returns the class names of columns that hold lists of integer labels, if the file's metadata
    /// has them.
    pub(crate) fn list_labels(&self) -> Option<BTreeMap<String, Vec<String>>> {
        parquet::list_labels(&self.parquet_path()?)
    }

    fn parquet_path(&self) -> Option<PathBuf> {
        if DatasetFormat::from_extension(&self.to_string()) != Ok(DatasetFormat::Parquet) {
            return None;
        }
        self.path().ok()
    }

    /// Reads the file row by row, after downloading it from the Hub if it isn't cached.
    ///
    /// Fields that aren't in `wanted` may be omitted, which is much faster for wide rows. An empty
    /// list reads all fields.
    pub fn rows(&self, wanted: &[String]) -> Result<Rows, DataError> {
        self.rows_as(wanted, &FileReading::default())
    }

    /// Like [`SourceFile::rows`], but `how` has the options and collects warnings.
    pub(crate) fn rows_as(&self, wanted: &[String], how: &FileReading) -> Result<Rows, DataError> {
        match self {
            Self::Labelled(file) => return file.rows(how),
            Self::Parallel(paths) => return parallel::rows(paths, how),
            Self::Paired(example) => return example.rows(how),
            Self::Local(_) | Self::Hub(_) => {}
        }
        let path = self.path()?;
        let name = self.to_string();
        let format = DatasetFormat::from_extension(&name)
            .map_err(|message| DataError::source(&name, message))?;
        match (format, explode::split_name(&name)) {
            (DatasetFormat::Parquet, _) => parquet::rows(&path, &name, wanted, how),
            (DatasetFormat::Workbook, _) => workbook::rows(&path, &name, how),
            (_, Some((file, list))) => {
                Ok(explode::rows(text_rows(&path, file, format, how)?, list))
            }
            (_, None) => text_rows(&path, &name, format, how),
        }
    }
}

/// Opens a text file, and decompresses and decodes it.
fn open_text(path: &Path, name: &str, how: &FileReading) -> std::io::Result<Text> {
    let file = File::open(path)?;
    let file: Box<dyn Read + Send> = if without_gzip(name) == name {
        Box::new(file)
    } else {
        Box::new(MultiGzDecoder::new(file))
    };
    let mut file = BufReader::new(LineLimit::new(file));
    if how.options.xml_encodings_and_breaks {
        let declared = xml::declared_encoding(file.fill_buf()?);
        if declared != Ok(None) {
            return decode_as_declared(file, declared);
        }
    }
    if !how.options.windows_1252 {
        return unicode(file);
    }
    let is_windows = how.is_windows.clone();
    utf8_noting(file, move || is_windows.store(true, Ordering::Relaxed))
}

/// Decodes a whole document. Valid UTF-8 is kept, because converted files often still declare their
/// old encoding.
fn decode_as_declared(
    mut input: impl Read,
    declared: Result<Option<&'static Encoding>, String>,
) -> std::io::Result<Text> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    if std::str::from_utf8(&bytes).is_err()
        && let Some(encoding) = declared.map_err(std::io::Error::other)?
    {
        let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes);
        let invalid = format!(
            "the text isn't in the declared encoding {}; save the file as UTF-8",
            encoding.name()
        );
        bytes = text
            .ok_or(std::io::Error::other(invalid))?
            .as_bytes()
            .to_vec();
    }
    unicode(Cursor::new(bytes))
}

/// Reads a text file in the format of its extension, or else in the one that its start shows.
fn text_rows(
    path: &Path,
    name: &str,
    format: DatasetFormat,
    how: &FileReading,
) -> Result<Rows, DataError> {
    let has_ending =
        format != DatasetFormat::Json || EXTENSIONS.iter().any(|end| name.ends_with(end));
    let is_repository = !has_ending && tina_http_client::hub::repository_name(name).is_ok();
    let mut input = open_text(path, name, how).map_err(|source| match source.kind() {
        ErrorKind::NotFound if is_repository => DataError::source(
            name,
            "no such file; for a dataset on the Hugging Face Hub, write hf:ORG/NAME:PATH",
        ),
        _ => DataError::unreadable(name, source),
    })?;
    let start = input.fill_buf();
    let start = start.map_err(|error| DataError::unreadable(name, error))?;
    let may_be_conll = match extension(Path::new(without_gzip(name))).as_str() {
        "tsv" | "tab" => how.options.more_table_layouts,
        other => !EXTENSIONS.contains(&other),
    };
    match format {
        DatasetFormat::Xml => xml::rows(input, name, how),
        DatasetFormat::Json if start.starts_with(b"<?xml") => xml::rows(input, name, how),
        DatasetFormat::Conll => conll::rows(input, name),
        _ if may_be_conll && conll::is_in(start) => conll::rows(input, name),
        DatasetFormat::Json
            if how.options.more_table_layouts
                && let Some(separator) = separated::separator_in(start) =>
        {
            Ok(separated::rows(input, name, separator))
        }
        DatasetFormat::Json if labelled_lines::are_in(start) => {
            Ok(labelled_lines::rows(input, name))
        }
        DatasetFormat::Json if labelled_lines::are_at_ends(start) => {
            Ok(labelled_lines::rows_with_final_labels(input, name))
        }
        DatasetFormat::Json if !csv::is_table(start) => json::rows(input, name, how),
        _ => (how.options.read_table)(input, name, how),
    }
}

/// Extensions of the files that are loaded from a directory.
pub(crate) const EXTENSIONS: [&str; 7] =
    ["jsonl", "ndjson", "json", "csv", "tsv", "tab", "parquet"];

/// Removes what follows the file in a name such as `book.xlsx#Sheet name` or `all.json#turns`.
fn without_selection(name: &str) -> &str {
    let split = workbook::split_sheet(name).or_else(|| explode::split_name(name));
    split.map_or(name, |(file, _)| file)
}

/// Removes `.gz` from the name of a compressed text file. Other formats can't be read as a stream.
fn without_gzip(name: &str) -> &str {
    let is_text = |inner: &&str| {
        let extension = extension(Path::new(inner));
        extension != "parquet" && !workbook::EXTENSIONS.contains(&&*extension)
    };
    name.strip_suffix(".gz").filter(is_text).unwrap_or(name)
}

/// Returns the lowercase file extension, or an empty string.
pub(crate) fn extension(path: &Path) -> String {
    let extension = path.extension().unwrap_or_default();
    extension.to_string_lossy().to_lowercase()
}

impl DatasetFormat {
    /// Chooses the format by file extension. Unknown extensions give `Json`, and the content is
    /// then checked for other text formats.
    fn from_extension(name: &str) -> Result<Self, String> {
        let extension = extension(Path::new(without_gzip(without_selection(name))));
        match extension.as_str() {
            "parquet" => Ok(Self::Parquet),
            "csv" | "tsv" | "tab" => Ok(Self::Table),
            other if workbook::EXTENSIONS.contains(&other) => Ok(Self::Workbook),
            other if conll::EXTENSIONS.contains(&other) => Ok(Self::Conll),
            "xml" => Ok(Self::Xml),
            "xlsb" | "numbers" => Err(format!(
                ".{extension} files are not supported: save the table as .xlsx or as CSV (UTF-8)"
            )),
            "arrow" | "feather" | "gz" | "zst" | "bz2" | "xz" | "zip" => Err(format!(
                ".{extension} files are not supported: use JSON lines (.jsonl), .json, .csv, .tsv or .parquet"
            )),
            _ => Ok(Self::Json),
        }
    }
}

/// Expands `part-{08..10}.jsonl` to `part-08.jsonl`, `part-09.jsonl` and `part-10.jsonl`. A name
/// without a range is returned unchanged, and a range without an end gives its first name.
fn expand(text: &str) -> Result<Vec<String>, String> {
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
