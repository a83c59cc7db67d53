//! The web dashboard. It only reads a run's folder, so it works for live, finished and crashed runs
//! alike.
//!
//! The server computes, and the scripts only draw and format.
//!
//! - [`Runs`] implements the JSON API (`api`), and reads each run as an `open_run`.
//! - `stages`, `workers` and `markers` divide a run's curves. `early_accuracy` completes them, and
//!   `turning_point` finds their peaks and troughs for the `notes`.
//! - `completions`, `episode`, `targets`, `examples`, `comparison`, `logs` and `corrections` each serve a view.
//! - `training_prompts` lists the prompts that were trained on, by their `trend`.
//! - `timeline` arranges the spans of each step in lanes, and writes them as a [`trace`].
//! - [`serve`] serves the dashboard and Prometheus `metrics` over HTTP. [`router`] returns the same
//!   routes for another server. [`save`] writes a standalone HTML file with the data embedded.
//! - `web/` has the HTML, CSS and scripts, which are concatenated into one document.

mod api;
mod comparison;
mod completions;
mod corrections;
mod early_accuracy;
mod episode;
mod examples;
mod logs;
mod markers;
mod metrics;
mod notes;
mod open_run;
mod saved;
mod server;
mod stages;
mod targets;
mod timeline;
mod training_prompts;
mod trend;
mod turning_point;
mod workers;

use std::{io, path::PathBuf};

pub use api::{ModelApi, RunListEntry, Runs};
pub use saved::save;
use serde_json::{Value, json};
pub use server::{router, serve, serve_with_routes};
pub use timeline::trace;
use tina_metrics::Metric;
use tina_model_files::ModelError;
use tina_run::journal::JournalError;

#[derive(Debug, thiserror::Error)]
pub enum DashboardError {
    #[error(
        "{0}: no run found (run.db is missing or empty); give a run's folder, such as runs/NAME, or a folder \
             that contains runs"
    )]
    NoRun(PathBuf),
    #[error("{0}: no timeline: the run has no finished step that recorded one")]
    NoTimeline(PathBuf),
    #[error("not found: {0}")]
    Unknown(String),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Tokenizer(#[from] ModelError),
    #[error("{path}: can't be read: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("JSON serialization failed: {0}")]
    Json(#[from] serde_json::Error),
}

/// The part of the HTML document that precedes the embedded API responses.
const HEAD: &str = concat!(
    include_str!("../web/head.html"),
    "<style>\n",
    include_str!("../web/uplot/uPlot.min.css"),
    include_str!("../web/page.css"),
    "</style>\n",
    include_str!("../web/body.html"),
);

/// The dashboard's JavaScript files, concatenated. They all run in one scope, and `page.js` starts
/// the dashboard, so it comes last.
const SCRIPTS: &str = concat!(
    "<script>\n",
    include_str!("../web/uplot/uPlot.iife.min.js"),
    "</script>\n<script>\n'use strict';\n",
    include_str!("../web/elements.js"),
    include_str!("../web/address.js"),
    include_str!("../web/data.js"),
    include_str!("../web/state.js"),
    include_str!("../web/sign_in.js"),
    include_str!("../web/fields.js"),
    include_str!("../web/metrics.js"),
    include_str!("../web/series.js"),
    include_str!("../web/charts.js"),
    include_str!("../web/chart_grid.js"),
    include_str!("../web/forks.js"),
    include_str!("../web/workers.js"),
    include_str!("../web/header.js"),
    include_str!("../web/curves.js"),
    include_str!("../web/step_picker.js"),
    include_str!("../web/tokens.js"),
    include_str!("../web/cards.js"),
    include_str!("../web/completions.js"),
    include_str!("../web/episodes.js"),
    include_str!("../web/problems.js"),
    include_str!("../web/training_prompts.js"),
    include_str!("../web/timeline.js"),
    include_str!("../web/compare.js"),
    include_str!("../web/config.js"),
    include_str!("../web/logs.js"),
    include_str!("../web/feedback.js"),
    include_str!("../web/improve.js"),
    include_str!("../web/ask.js"),
    include_str!("../web/page.js"),
    "</script>\n</html>\n",
);

/// Builds the HTML document. `responses` is a JSON object that maps paths to API responses, for a
/// dashboard that works without a server.
fn document(responses: Option<&str>) -> String {
    let declarations = json_element("metrics", &declarations().to_string());
    let responses = responses.map_or_else(String::new, |json| json_element("saved", json));
    [HEAD, &declarations, &responses, SCRIPTS].concat()
}

fn json_element(id: &str, json: &str) -> String {
    // Escaping `<` keeps text in the JSON from closing the script element.
    let json = json.replace('<', "\\u003c");
    format!("<script type=\"application/json\" id=\"{id}\">{json}</script>\n")
}

/// Returns what `web/metrics.js` needs to know about each metric.
fn declarations() -> Value {
    let declarations = Metric::ALL.map(|metric| {
        let declaration = metric.declaration();
        json!({
            "field": declaration.name,
            "title": declaration.title,
            "chart": declaration.chart,
            "unit": declaration.unit.label(),
            "help": metric.summary(),
            "tracker": metric.tracker_name(),
        })
    });
    Value::from_iter(declarations)
}
