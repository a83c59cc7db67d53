//! Opens one file of a source, and chooses the reader for its format.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{BufRead as _, BufReader, Cursor, ErrorKind, Read},
    path::{Path, PathBuf},
};

use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;
use tina_http_client::hub::DatasetFile;

use super::error::SourceNameError;
use crate::{
    DataError, LabelledFile, PairedFiles,
    conversion::nested,
    formats::{
        conll, corpus, csv, explode,
        file_names::{EXTENSIONS, WORKBOOK_EXTENSIONS, extension},
        json, labelled_lines,
        line_limit::LineLimit,
        parallel, parquet,
        reading::FileReading,
        separated,
        start::buffer_first_rows,
        text::{Text, unicode},
        workbook, xml,
    },
    rows::Rows,
};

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DatasetFormat {
    Json,
    Table,
    Parquet,
    Workbook,
    Conll,
    Xml,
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

    /// Whether the extension says that the file has cells of text, and no types.
    pub(crate) fn is_table(&self) -> bool {
        matches!(
            self.format(),
            Some(DatasetFormat::Table | DatasetFormat::Workbook)
        )
    }

    pub(crate) fn is_json(&self) -> bool {
        self.format() == Some(DatasetFormat::Json)
    }

    pub(crate) fn is_parquet(&self) -> bool {
        self.format() == Some(DatasetFormat::Parquet)
    }

    fn format(&self) -> Option<DatasetFormat> {
        match self {
            Self::Local(_) | Self::Hub(_) => DatasetFormat::from_extension(&self.to_string()).ok(),
            Self::Labelled(_) | Self::Parallel(_) | Self::Paired(_) => None,
        }
    }

    fn parquet_path(&self) -> Option<PathBuf> {
        if !self.is_parquet() {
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
        let name = self.to_string();
        let how = &how.for_file(&name);
        match self {
            Self::Labelled(file) => return file.rows(how),
            Self::Parallel(paths) => return parallel::rows(paths, how),
            Self::Paired(example) => return example.rows(how),
            Self::Local(_) | Self::Hub(_) => {}
        }
        let path = self.path()?;
        let format = DatasetFormat::from_extension(&name)
            .map_err(|error| DataError::invalid(&name, error))?;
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

/// Returns the file that a source names, without its selection of a sheet or a list.
pub(super) fn whole_file(file: &DatasetFile) -> DatasetFile {
    DatasetFile {
        path: without_selection(&file.path).to_owned(),
        ..file.clone()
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
    buffer_first_rows(how.decode(file)?, how.options)
}

/// Decodes a whole document. Valid UTF-8 is kept, because converted files often still declare their
/// old encoding.
fn decode_as_declared(
    mut input: impl Read,
    declared: Result<Option<&'static Encoding>, xml::XmlError>,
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
    let extension = extension(Path::new(without_gzip(name)));
    let is_prose = how.options.whole_rows && extension == "txt" && corpus::is_in(start);
    let may_be_conll = match extension.as_str() {
        "tsv" | "tab" => how.options.more_table_layouts,
        other => !EXTENSIONS.contains(&other),
    };
    match format {
        DatasetFormat::Xml => xml::rows(input, name, how),
        DatasetFormat::Json if start.starts_with(b"<?xml") => xml::rows(input, name, how),
        _ if is_prose && how.repairs.is_corpus => Ok(corpus::rows(input, name)),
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
        DatasetFormat::Json if csv::is_table(start, how) => csv::rows(input, name, how),
        _ if is_prose => Ok(corpus::rows(input, name)),
        DatasetFormat::Json => Ok(nested::flatten(json::rows(input, name, how)?, how.options)),
        _ => csv::rows(input, name, how),
    }
}

/// Removes what follows the file in a name such as `book.xlsx#Sheet name` or `all.json#turns`.
pub(super) fn without_selection(name: &str) -> &str {
    let split = workbook::split_sheet(name).or_else(|| explode::split_name(name));
    split.map_or(name, |(file, _)| file)
}

/// Removes `.gz` from the name of a compressed text file. Other formats can't be read as a stream.
pub(super) fn without_gzip(name: &str) -> &str {
    let is_text = |inner: &&str| {
        let extension = extension(Path::new(inner));
        extension != "parquet" && !WORKBOOK_EXTENSIONS.contains(&&*extension)
    };
    name.strip_suffix(".gz").filter(is_text).unwrap_or(name)
}

impl DatasetFormat {
    /// Chooses the format by file extension. Unknown extensions give `Json`, and the content is
    /// then checked for other text formats.
    pub(super) fn from_extension(name: &str) -> Result<Self, SourceNameError> {
        let extension = extension(Path::new(without_gzip(without_selection(name))));
        match extension.as_str() {
            "parquet" => Ok(Self::Parquet),
            "csv" | "tsv" | "tab" => Ok(Self::Table),
            other if WORKBOOK_EXTENSIONS.contains(&other) => Ok(Self::Workbook),
            other if conll::EXTENSIONS.contains(&other) => Ok(Self::Conll),
            "xml" => Ok(Self::Xml),
            "xlsb" | "numbers" => Err(SourceNameError::UnsupportedWorkbook { extension }),
            "arrow" | "feather" | "gz" | "zst" | "bz2" | "xz" | "zip" => {
                Err(SourceNameError::UnsupportedFormat { extension })
            }
            _ => Ok(Self::Json),
        }
    }
}
