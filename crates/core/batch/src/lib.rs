//! Decides what a step is trained on. [`build`] makes the step's record, and that one value is sent to the
//! learner ([`StepMessages`]), written to the journal, and read from it for a replay.
//!
//! Each training method has a file here, and one in `learner/src/algorithm/`:
//! - `rl` has the sampled completions with their rewards, and `sft` the existing targets.
//! - `teacher` adds the prompts that a teacher reads.
//! - `entropy_bonus` and `self_imitation` keep the policy exploring. `exploration` has the recent steps
//!   that they go by.

mod entropy_bonus;
mod exploration;
mod messages;
mod rl;
mod self_imitation;
mod sft;
mod teacher;

use std::{collections::BTreeMap, sync::Arc};

use tina_base::GroupId;
use tina_config::RunConfig;
use tina_data::{Prompt, SftSchedule, TeacherPromptError};
use tina_proto::v1;
use tina_results::Group;
use tina_run::{TeacherPromptRule, journal::UpdateRecord, sampling::with_grammar};

pub use self::{
    exploration::{Exploration, ScoringInputs},
    messages::StepMessages,
    sft::held_out_groups,
    teacher::add_teacher_prompts,
};

/// Everything that a step's record depends on.
pub struct StepInputs<'a> {
    pub step: u64,
    /// The config of the step's stage, which need not be the run's current one.
    pub config: &'a RunConfig,
    pub params: v1::SamplingParams,
    /// The keys are the numbers of the prompts' groups.
    pub prompts: BTreeMap<u32, Arc<Prompt>>,
    /// An SFT step on existing targets has no groups.
    pub groups: &'a [Group],
    pub sft_schedule: &'a SftSchedule,
    pub teacher_prompts: Option<&'a TeacherPromptRule>,
    pub exploration: &'a Exploration,
    pub scoring: &'a ScoringInputs,
    /// The tokens on which the learner measures `learner.max_policy_change`.
    pub probe_tokens: &'a [u32],
}

/// Returns the record of a step. It lacks only what the learner reports afterwards.
pub fn build(inputs: &StepInputs<'_>) -> Result<UpdateRecord, TeacherPromptError> {
    let examples = inputs.sft_schedule.steps.get(inputs.step as usize - 1);
    let mut record = UpdateRecord {
        groups: match examples {
            Some(examples) => sft::groups(inputs, examples),
            None => rl::groups(inputs),
        },
        is_sampled: examples.is_none(),
        probe_tokens: inputs.probe_tokens.to_vec(),
        program_digests: inputs.scoring.programs.to_json(),
        rows_digest: inputs.scoring.rows_digest.clone(),
        ..UpdateRecord::default()
    };

    add_teacher_prompts(inputs, &mut record)?;
    let exploration = inputs.exploration;
    exploration.apply(inputs.config, inputs.step, &mut record, inputs.groups);
    Ok(record)
}

impl StepInputs<'_> {
    fn group(&self, id: GroupId, completions: Vec<v1::TrainingCompletion>) -> v1::TrainingGroup {
        let prompt = self.prompts.get(&id.number()).map(Arc::as_ref);
        v1::TrainingGroup {
            group_id: id.to_wire(),
            params: Some(with_grammar(&self.params, prompt)),
            prompt_tokens: prompt.map_or_else(Vec::new, |prompt| prompt.tokens.clone()),
            completions,
            ..v1::TrainingGroup::default()
        }
    }
}
