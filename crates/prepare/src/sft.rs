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
    let last_step = inputs.config.sft.steps;
    let mut config = inputs.config.clone();
    // A fork that has inherited all SFT steps can at most replay them, and only on the same dataset.
    if (1..=earlier.inherited_steps).contains(&last_step)
        && let Some(inherited) = earlier.settings.stage_of(last_step)
    {
        if inherited.digests.dataset != current.digests.dataset {
            let steps = (1..=last_step).filter(|step| config.is_offline_sft_step(*step));
            return Ok(SftSchedule {
                steps: vec![Vec::new(); steps.count()],
                ..SftSchedule::default()
            });
        }
        config.sampling.max_tokens = inherited.config.sampling.max_tokens;
    }

    let examples = sft_schedule(&config, &inputs.text, &inputs.data, &measured.answers)?;
    examples.warning.clone().map(note);
    Ok(examples)
}
