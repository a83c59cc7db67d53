//! Finds a dataset's own validation split, in a column of split names or next to the training files.

use std::collections::BTreeSet;

use tina_config::BadRows;
use tina_data::{Filter, RowFormat, Source, object, rows, stream_examples};

use crate::{
    DetectError, Located,
    filters::{SplitColumn, has_one_of},
    splits::{Split, validation_files},
};

/// The values of `data.held_out_source` and `data.held_out_filter`.
pub(crate) struct ValidationSplit {
    pub(crate) source: Option<String>,
    pub(crate) filter: Vec<String>,
    /// The number of usable examples.
    pub(crate) count: usize,
    /// What tells these examples from the others.
    pub(crate) description: String,
    /// The first invalid row.
    pub(crate) bad_row: Option<String>,
}

impl ValidationSplit {
    /// `format` is that of the training rows.
    pub(crate) fn find(found: &Located, format: &RowFormat) -> Result<Option<Self>, DetectError> {
        let format = RowFormat {
            is_held_out: true,
            ..format.clone()
        };
        let from_column = match &found.columns.splits {
            Some(column) => Self::from_column(found, column, format.clone())?,
            None => None,
        };
        Ok(from_column.or_else(|| Self::from_files(found, format)))
    }

    /// The first rows may all be for training, so this looks at every row.
    fn from_column(
        found: &Located,
        column: &SplitColumn,
        mut format: RowFormat,
    ) -> Result<Option<Self>, DetectError> {
        // A filter of the user's own may train on the validation rows.
        let mut filter = found.columns.filters.clone();
        let Some(at) = filter.iter().position(|one| *one == column.training) else {
            return Ok(None);
        };
        filter[at] = has_one_of(&column.path, column.validation_names());
        format.filter = filter
            .iter()
            .map(|text| Filter::parse(text))
            .collect::<Result<_, _>>()?;
        format.keep_row = true;

        let mut names = BTreeSet::new();
        let mut count = 0;
        let read = stream_examples(&found.source, &format, BadRows::Skip, &mut |examples, _| {
            count += examples.len();
            let kept = examples
                .iter()
                .filter_map(|example| object(example.row.as_deref()?).ok());
            names.extend(kept.filter_map(|row| rows::text(&*rows::field(&row, &column.path)?)));
            Ok(())
        })?;
        if names.is_empty() {
            return Ok(None);
        }

        filter[at] = has_one_of(&column.path, names);
        Ok(Some(Self {
            source: None,
            description: filter[at].clone(),
            filter,
            count,
            bad_row: read.report.first_bad.first().map(ToString::to_string),
        }))
    }

    /// Files that can't be read like the training data, such as those without answers, are passed over.
    fn from_files(found: &Located, mut format: RowFormat) -> Option<Self> {
        let folder = found.folder.as_deref()?;
        // These files may have the column of split names too, and it won't say "train".
        let mut filter = found.columns.filters.clone();
        filter.retain(|one| Some(one) != found.columns.split_filter.as_ref());
        let parsed = filter.iter().map(|text| Filter::parse(text).ok());
        format.filter = parsed.collect::<Option<_>>()?;

        let read = |name: String| {
            let source: Source = name.parse().ok()?;
            let mut count = 0;
            let read = stream_examples(&source, &format, BadRows::Skip, &mut |examples, _| {
                count += examples.len();
                Ok(())
            });
            let bad_row = read.ok()?.report.first_bad.first().map(ToString::to_string);
            (count > 0).then(|| Self {
                source: Some(name.clone()),
                filter: filter.clone(),
                count,
                description: name,
                bad_row,
            })
        };
        validation_files(folder, &found.request.source)
            .into_iter()
            .find_map(read)
    }
}

impl SplitColumn {
    /// Returns the names that the first rows have for the validation split, and the usual ones.
    fn validation_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for word in Split::Validation.words() {
            let capitalized = word[..1].to_uppercase() + &word[1..];
            names.extend([word.to_owned(), word.to_uppercase(), capitalized]);
        }
        let seen = self
            .names
            .iter()
            .filter(|name| Split::from_name(name) == Some(Split::Validation));
        names.extend(seen.cloned());
        names
    }
}
