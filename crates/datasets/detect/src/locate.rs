//! Narrows the dataset that the user named to the part that holds the training examples.

use std::path::Path;

use tina_config::BadRows;
use tina_data::{
    Example, Repairs, Source, SourceFile, can_explode, first_names, read_examples, visible_sheets,
};
use tina_reward::task::TaskName;

use crate::{
    DetectError, Request, Unsure,
    columns::Columns,
    examples, solutions,
    splits::training_split,
    table::{Table, first_rows},
};

/// The most levels of lists that are turned into rows.
const MAX_LISTS: usize = 3;
/// A sheet with fewer rows than this may be a cover sheet.
const MAX_COVER_ROWS: usize = 30;
/// A sheet is taken for a cover if a later one has this many times its rows.
const COVER_RATIO: usize = 3;

/// The examples of a dataset, with the columns that were chosen for them.
pub struct Located {
    pub(crate) request: Request,
    pub(crate) source: Source,
    pub(crate) table: Table,
    pub(crate) columns: Columns,
    /// The folder that the user named, if only its training split is read.
    pub(crate) folder: Option<String>,
}

/// Selects the training split of a folder, the sheet of a workbook, and the list in each row whose
/// items are the examples. Then it chooses their columns.
pub fn locate(request: &Request) -> Result<Located, DetectError> {
    let (mut request, mut notes) = (request.clone(), Vec::new());
    let mut folder = None;
    if let Some(split) = training_split(Path::new(&request.source)) {
        let split = split.display().to_string();
        notes.push(format!(
            "of the files in {}, only {split} is trained on",
            request.source
        ));
        folder = Some(std::mem::replace(&mut request.source, split));
    }
    if let Some((cover, sheet)) = sheet_after_cover(&request.source) {
        notes.push(format!(
            "the sheet {sheet:?} is trained on, because {cover:?} looks like a cover; to choose a sheet, add # and its name to the file's"
        ));
        request.source += &format!("#{sheet}");
    }
    let is_one_file = can_explode(&request.source) && Path::new(&request.source).is_file();
    let mut found = Located::new(request)?;
    for mark in ['#'].into_iter().chain(['.'; MAX_LISTS - 1]) {
        let list = found.columns.list.as_ref();
        let Some(list) = list.filter(|list| is_one_file && !list.contains('.')) else {
            break;
        };
        notes.push(format!("each item of the list {list:?} is an example"));
        let source = format!("{}{mark}{list}", found.request.source);
        found = Located::new(Request {
            source,
            ..found.request
        })?;
    }
    notes.extend(joined_files_note(&found.source.files()?));
    found.columns.notes.splice(..0, notes);
    found.folder = folder;
    Ok(found)
}

impl Located {
    fn new(request: Request) -> Result<Self, DetectError> {
        let source: Source = request.source.parse()?;
        let mut table = Table::read(&source, request.file_repairs()?)?;
        table.set_history_aside(&request);
        let mut columns = match &request.teacher {
            Some(teacher) => teacher.detect_columns(&request, &source, &mut table),
            None => solutions::detect_columns(&request, &source, &mut table),
        };
        // A warning about the file often says why a column is missing.
        if let Err(DetectError::Unsure(unsure)) = &mut columns {
            for warning in &table.warnings {
                unsure.problem += &format!("; {warning}");
            }
        }
        Ok(Self {
            columns: columns?,
            request,
            source,
            table,
            folder: None,
        })
    }

    /// Returns the user's request, with the narrowed source.
    pub fn request(&self) -> &Request {
        &self.request
    }

    /// Returns the readings of the columns if another is nearly as likely as the chosen one, which is
    /// the first.
    pub fn doubt(&self) -> Option<&Unsure> {
        self.columns.doubt.as_ref()
    }

    /// Returns the fields of the question and of the answer.
    pub fn fields(&self) -> [&str; 2] {
        [&self.columns.question, &self.columns.answer]
    }

    /// Reads the examples with their answers as the dataset has them, and skips invalid rows.
    pub fn examples(&self) -> Result<Vec<Example>, DetectError> {
        let format = examples::format(&self.request, &self.columns, TaskName::Answer)?;
        Ok(read_examples(&self.source, &format, BadRows::Skip)?.examples)
    }
}

/// Returns the names of a workbook's cover sheet and of the sheet with its data.
fn sheet_after_cover(workbook: &str) -> Option<(String, String)> {
    let count_rows = |sheet: &str| {
        let source = format!("{workbook}#{sheet}").parse().ok()?;
        Some(
            first_rows(&source, Repairs::NONE, COVER_RATIO * MAX_COVER_ROWS)
                .ok()?
                .rows
                .len(),
        )
    };
    let sheets = visible_sheets(workbook);
    let [cover, others @ ..] = &sheets[..] else {
        return None;
    };
    if others.is_empty() {
        return None;
    }
    let cover_rows = count_rows(cover).filter(|count| *count < MAX_COVER_ROWS)?;
    let is_larger = |sheet: &&String| count_rows(sheet) > Some(COVER_RATIO * cover_rows);
    Some((cover.clone(), others.iter().find(is_larger)?.clone()))
}

/// Names the files that are read as one table, because a test set among them would go unnoticed.
fn joined_files_note(files: &[SourceFile]) -> Option<String> {
    let name = |file: &SourceFile| match file {
        SourceFile::Local(path) => Some(path.file_name()?.to_string_lossy().into_owned()),
        _ => None,
    };
    let names: Vec<String> = files.iter().filter_map(name).collect();
    (names.len() > 1).then(|| {
        format!(
            "all {} files are trained on: {}",
            names.len(),
            first_names(&names)
        )
    })
}
