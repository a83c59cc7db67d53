//! Why a workbook has no sheet that can be read.

use calamine::{Error, OdsError, XlsError, XlsxError};

const SAVE_AGAIN: &str =
    "open it in a spreadsheet program and save it again, as .xlsx or as CSV (UTF-8)";

#[derive(Debug, thiserror::Error)]
pub(super) enum WorkbookError {
    #[error("the workbook is password-protected; save a copy without a password")]
    Password,
    #[error("not a workbook that can be read ({0}); {SAVE_AGAIN}")]
    Rejected(Error),
    #[error("not a workbook that can be read (the file is corrupt); {SAVE_AGAIN}")]
    Panicked,
    #[error("there is no sheet {name:?}; after the #, write one of {present:?}")]
    NoSuchSheet { name: String, present: Vec<String> },
    #[error("all sheets of the workbook are empty; check that it was saved")]
    Empty,
    #[error(
        "the sheet has {rows} rows and {columns} columns, but only {filled} values; copy the table \
         to a sheet of its own"
    )]
    Sparse {
        rows: usize,
        columns: usize,
        filled: usize,
    },
}

impl From<Error> for WorkbookError {
    fn from(error: Error) -> Self {
        match error {
            Error::Xlsx(XlsxError::Password)
            | Error::Xls(XlsError::Password)
            | Error::Ods(OdsError::Password) => Self::Password,
            other => Self::Rejected(other),
        }
    }
}
