//! Releases up to 5abd0f2f didn't record the folder in which a run's programs ran.

use std::path::{Component, Path};

use tina_config::RunConfig;

/// Returns how far the run is below that folder. A `run.dir` such as `runs` tells the way back. With any
/// other, the current folder is the best guess, if it has the programs.
pub(crate) fn depth(stored: &RunConfig) -> Option<usize> {
    let run_dir = stored.run_dir();
    let is_name = |part| matches!(part, Component::Normal(_));
    if run_dir.components().all(is_name) {
        return Some(run_dir.components().count());
    }
    let has_programs = stored.relative_programs_in(Path::new("")).is_some();
    (!has_programs).then_some(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_record_run_dir_leads_back_to_the_working_folder() {
        // Tests are started in this crate's folder, which has a `src/lib.rs`.
        let depth = |dir: &str, file: &str| {
            let keys = format!(
                "run.name = 'r'\nmodel.source = 'hf:a/b'\nrun.dir = '{dir}'\nalgorithm.advantage_path = '{file}'"
            );
            super::depth(&RunConfig::from_toml(&keys).unwrap())
        };
        assert_eq!(depth("runs", "src/lib.rs"), Some(2));
        assert_eq!(depth("out/runs", "src/lib.rs"), Some(3));
        assert_eq!(depth("../runs", "src/lib.rs"), None);
        assert_eq!(depth("../runs", "missing.py"), Some(2));
    }
}
