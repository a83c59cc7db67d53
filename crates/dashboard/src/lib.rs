//! A run's page: what people watch in a browser, made from the run's folder alone. The run may go on, have ended, or
//! have been killed; nothing of it is touched.
//!
//! - [`Runs`]: the folders, and what the page asks of them (`answer`): `completions` and the conversations of an `episode`, `problems`; `notes`: what is
//!   worth telling, in sentences; `turn`: where a curve turned.
//! - [`serve`]: the page over HTTP, and `metrics` for Prometheus; [`router`]: the same, for another's port. [`save`]: the page as one file, with the answers in it.
//! - `web/`: the page itself: HTML, CSS and scripts that are put together here into one document.

mod answer;
mod completions;
mod episode;
mod metrics;
mod notes;
mod problems;
mod saved;
mod server;
mod turn;

use std::{io, path::PathBuf};

use tina_model_files::ModelError;
use tina_run_state::journal::JournalError;

pub use answer::{ModelApi, Runs};
pub use saved::save;
pub use server::{router, serve, serve_beside};

#[derive(Debug, thiserror::Error)]
pub enum PageError {
    #[error(
        "{0}: no run was begun here (it has no run.db, or an empty one); name a run's folder, like runs/NAME, or one \
         of runs"
    )]
    NoRun(PathBuf),
    #[error("there is no {0}")]
    Unknown(String),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Tokenizer(#[from] ModelError),
    #[error("{path}: can't be read: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("no JSON: {0}")]
    Json(#[from] serde_json::Error),
}

/// The beginning of the document, up to where embedded answers stand.
const HEAD: &str = concat!(
    include_str!("../web/head.html"),
    "<style>\n",
    include_str!("../web/uplot/uPlot.min.css"),
    include_str!("../web/page.css"),
    "</style>\n",
    include_str!("../web/body.html"),
);

/// The scripts. They share one scope, and `page.js` comes first.
const SCRIPTS: &str = concat!(
    "<script>\n",
    include_str!("../web/uplot/uPlot.iife.min.js"),
    "</script>\n<script>\n'use strict';\n",
    include_str!("../web/data.js"),
    include_str!("../web/charts.js"),
    include_str!("../web/completions.js"),
    include_str!("../web/episodes.js"),
    include_str!("../web/problems.js"),
    include_str!("../web/config.js"),
    include_str!("../web/feedback.js"),
    include_str!("../web/ask.js"),
    include_str!("../web/page.js"),
    "</script>\n</html>\n",
);

/// The page as one document. `answers` is a JSON object of answers by path, for a page that works
/// without a server.
fn document(answers: Option<&str>) -> String {
    // Without `<` no text in the answers can end the script element.
    let answers = answers.map_or_else(String::new, |json| {
        let json = json.replace('<', "\\u003c");
        format!("<script type=\"application/json\" id=\"saved\">{json}</script>\n")
    });
    [HEAD, &answers, SCRIPTS].concat()
}
