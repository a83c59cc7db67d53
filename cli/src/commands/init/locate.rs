//! Narrows the dataset that the user named to the part that holds the training examples.

use std::path::Path;

use tina_data::{Source, SourceFile, can_explode, first_names, training_split};

use super::{Args, columns::Columns};
use crate::Failure;

/// The most levels of lists that are turned into rows.
const MAX_LISTS: usize = 3;

/// The examples of a dataset.
pub(super) struct Located {
    /// The command's arguments, with the narrowed source as the dataset.
    pub(super) args: Args,
    pub(super) source: Source,
    pub(super) columns: Columns,
}

/// Selects the training split of a folder, and the list in each row whose items are the examples.
pub(super) fn examples(args: &Args) -> Result<Located, Failure> {
    let (mut args, mut notes) = (args.clone(), Vec::new());
    if let Some(split) = training_split(Path::new(&args.problems)) {
        let split = split.display().to_string();
        notes.push(format!(
            "of the files in {}, only {split} is trained on",
            args.problems
        ));
        args.problems = split;
    }
    let mut columns = Columns::detect(&args, &args.problems.parse()?)?;
    let is_one_file = can_explode(&args.problems) && Path::new(&args.problems).is_file();
    let mut mark = '#';
    for _ in 0..MAX_LISTS {
        let Some(list) = columns
            .list
            .as_ref()
            .filter(|list| is_one_file && !list.contains('.'))
        else {
            break;
        };
        notes.push(format!("each item of the list {list:?} is an example"));
        args.problems += &format!("{mark}{list}");
        mark = '.';
        columns = Columns::detect(&args, &args.problems.parse()?)?;
    }
    let source: Source = args.problems.parse()?;
    notes.extend(joined_files_note(&source.files()?));
    columns.notes.splice(..0, notes);
    Ok(Located {
        args,
        source,
        columns,
    })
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
