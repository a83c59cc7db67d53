//! The one list of warnings about a config, which `tina up` and `tina check` both show.

use tina_config::RunConfig;
use tina_run::open::RunRecord;

/// `record` is `None` if the model or the dataset isn't on this machine.
pub fn start_warnings(config: &RunConfig, record: Option<&RunRecord>) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(record) = record {
        warnings.extend(record.template_warnings(config));
    }
    warnings.extend(config.nccl_warning());
    warnings.extend(config.kl_penalty_warning().map(str::to_owned));
    if !config.has_teacher() && config.teacher.weight != 1.0 {
        warnings.push(
            "teacher.weight has no effect without a teacher; set teacher.source, or remove it"
                .to_owned(),
        );
    }
    warnings
}
