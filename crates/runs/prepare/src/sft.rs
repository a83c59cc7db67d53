//! Chooses the examples of a run's SFT steps.

use tina_data::{SftSchedule, sft_schedule};
use tina_run::settings_history::Stage;

use crate::{EarlierStart, Inputs, PrepareError, initial_policy::PassRates};

pub fn sft_examples(
    earlier: &EarlierStart,
    current: &Stage,
    inputs: &Inputs,
    measured: &PassRates,
    note: impl Fn(String),
) -> Result<SftSchedule, PrepareError> {
    let schedule = inputs.config.stage_schedule();
    let mut config = inputs.config.clone();
    // A fork that has inherited all SFT steps can at most replay them, and only on the same dataset.
    if schedule.has_finished_sft(earlier.inherited_steps)
        && let Some(inherited) = earlier.settings.stage_of(schedule.sft_steps)
    {
        if inherited.digests.dataset != current.digests.dataset {
            return Ok(SftSchedule {
                steps: vec![Vec::new(); schedule.offline_steps() as usize],
                ..SftSchedule::default()
            });
        }
        config.sampling.max_tokens = inherited.config.sampling.max_tokens;
    }

    let examples = sft_schedule(&config, &inputs.text, &inputs.data, &measured.answers)?;
    examples.warning.clone().map(note);
    Ok(examples)
}
