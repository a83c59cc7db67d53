//! What the chat and the button Improve need to know about a run whose model is served.

use std::{collections::BTreeMap, fs, path::Path, time::UNIX_EPOCH};

use serde_json::{Value, json};
use tina_run::{
    RunLifecycle,
    corrections::count_corrections,
    folder::{ADAPTERS, CORRECTIONS_FILE, IMPROVEMENT_REPORT_FILE},
    improvement::{ImproveProgress, current_improvement},
    open::find_adapter,
};

use crate::open_run::OpenRun;

/// Readers get this too, so it has none of the corrections' text.
pub(crate) fn add_state(answer: &mut Value, run: &OpenRun, state: RunLifecycle) {
    let folder = &run.folder;
    answer["links"] = json!(linked_adapters(folder));
    answer["corrections"] = count_corrections(folder).into();
    answer["corrections_version"] = version(&folder.join(CORRECTIONS_FILE)).into();
    answer["improving"] = ImproveProgress::read(folder).into();
    answer["improvement"] = current_improvement(&folder.join(ADAPTERS)).into();
    answer["improvement_version"] = version(&folder.join(IMPROVEMENT_REPORT_FILE)).into();
    answer["improve_obstacle"] = obstacle(run, state).into();
}

/// Returns why `tina improve` would refuse the run, whatever its corrections are.
fn obstacle(run: &OpenRun, state: RunLifecycle) -> Option<&'static str> {
    let config = run.config.as_ref()?;
    if config.has_environment() {
        Some("A run with an environment can't be improved on corrections.")
    } else if config.eval_examples() == 0 {
        Some("The run has no held-out examples to validate an improvement on.")
    } else if state == RunLifecycle::Running {
        Some("The run can be improved once it has ended.")
    } else {
        None
    }
}

/// Returns a text that changes whenever the file is written.
fn version(file: &Path) -> Option<String> {
    let about = fs::metadata(file).ok()?;
    let written = about.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(format!("{}-{}", written.as_nanos(), about.len()))
}

/// Says what `best` and `latest` stand for, such as `step 5`.
fn linked_adapters(folder: &Path) -> BTreeMap<&'static str, String> {
    let mut links = BTreeMap::new();
    for link in ["best", "latest"] {
        let Ok(adapter) = find_adapter(link, folder) else {
            continue;
        };
        let name = adapter.folder.file_name().unwrap_or_default();
        let meaning = match adapter.step {
            Some(step) => format!("step {step}"),
            None => name.to_string_lossy().into_owned(),
        };
        links.insert(link, meaning);
    }
    links
}
