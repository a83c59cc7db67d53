//! Says how each step of a run is trained. Steps count from 1, and step n turns policy version n - 1
//! into version n.

use std::fmt;

use crate::{ExampleSource, RunConfig};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainingStage {
    /// SFT on the dataset's answers.
    Sft,
    /// SFT on the model's own correct completions.
    RejectionSampling,
    Rl,
}

impl TrainingStage {
    pub fn is_rl(self) -> bool {
        self == Self::Rl
    }

    /// Whether the step has the SFT loss, as rejection sampling does too.
    pub fn is_supervised(self) -> bool {
        !self.is_rl()
    }
}

impl fmt::Display for TrainingStage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Sft => "an SFT step on the dataset's answers",
            Self::RejectionSampling => "an SFT step on the model's own completions",
            Self::Rl => "an RL step",
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SftTargets {
    #[default]
    Dataset,
    /// The targets are the completions with which `data.pass_rate` was measured before the run.
    MeasuredCompletions,
    /// Each step samples its own targets.
    SampledCompletions,
}

/// A run has `sft_steps` supervised steps, and then RL. The default has only RL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageSchedule {
    pub sft_steps: u64,
    pub targets: SftTargets,
}

impl StageSchedule {
    pub fn stage(self, step: u64) -> TrainingStage {
        if step > self.sft_steps {
            TrainingStage::Rl
        } else if self.targets == SftTargets::Dataset {
            TrainingStage::Sft
        } else {
            TrainingStage::RejectionSampling
        }
    }

    /// Returns the stage of the step that starts from a policy version.
    pub fn stage_after(self, version: u64) -> TrainingStage {
        self.stage(version.saturating_add(1))
    }

    /// Whether the step's targets are known in advance, so that nothing is sampled for it.
    pub fn is_offline(self, step: u64) -> bool {
        self.stage(step).is_supervised() && self.targets != SftTargets::SampledCompletions
    }

    /// Whether the run has any SFT steps, also by rejection sampling.
    pub fn has_sft(self) -> bool {
        self.sft_steps > 0
    }

    /// Whether the run has SFT steps, and all of them went into a policy version.
    pub fn has_finished_sft(self, version: u64) -> bool {
        self.has_sft() && self.stage_after(version).is_rl()
    }

    /// Returns the number of steps for which [`Self::is_offline`] holds. They are the first ones.
    pub fn offline_steps(self) -> u64 {
        if self.is_offline(self.sft_steps) {
            self.sft_steps
        } else {
            0
        }
    }

    /// Returns the policy version that the first RL step starts from.
    pub fn rl_start_version(self) -> u64 {
        self.sft_steps
    }
}

impl RunConfig {
    pub fn stage_schedule(&self) -> StageSchedule {
        let targets = match (self.sft.from, self.data.pass_rate) {
            (ExampleSource::Answers, _) => SftTargets::Dataset,
            (ExampleSource::Own, Some(_)) => SftTargets::MeasuredCompletions,
            (ExampleSource::Own, None) => SftTargets::SampledCompletions,
        };
        StageSchedule {
            sft_steps: self.sft.steps,
            targets,
        }
    }

    pub fn stage(&self, step: u64) -> TrainingStage {
        self.stage_schedule().stage(step)
    }

    pub fn has_sft(&self) -> bool {
        self.stage_schedule().has_sft()
    }

    /// Returns the last SFT step, if RL steps follow it.
    pub fn end_of_sft(&self) -> Option<u64> {
        let schedule = self.stage_schedule();
        let has_both = schedule.has_sft() && schedule.stage(self.run.steps).is_rl();
        has_both.then_some(schedule.rl_start_version())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn rl_follows_the_last_sft_step_from_any_targets() {
        use TrainingStage::{RejectionSampling, Rl, Sft};

        for (settings, first, is_offline) in [
            ("", Sft, true),
            ("sft.from = 'own'", RejectionSampling, false),
            (
                "sft.from = 'own'\ndata.pass_rate = [0.1, 1]",
                RejectionSampling,
                true,
            ),
        ] {
            let text = format!(
                "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n\
                 reward = [{{kind = 'numeric'}}]\nsft.steps = 2\n{settings}"
            );
            let config = RunConfig::parse(&text, "test", Path::new("/"), &[], |_, _| ()).unwrap();
            let schedule = config.stage_schedule();

            assert_eq!(
                [1, 2, 3].map(|step| schedule.stage(step)),
                [first, first, Rl]
            );
            assert_eq!(
                [1, 2].map(|version| schedule.stage_after(version)),
                [first, Rl]
            );
            assert_eq!(
                [2, 3].map(|step| schedule.is_offline(step)),
                [is_offline, false]
            );
            assert_eq!(schedule.offline_steps(), if is_offline { 2 } else { 0 });
            assert_eq!(
                [1, 2].map(|version| schedule.has_finished_sft(version)),
                [false, true]
            );
        }
    }

    #[test]
    fn a_run_without_sft_steps_never_finishes_sft() {
        let schedule = StageSchedule::default();
        assert!(!schedule.has_sft() && !schedule.has_finished_sft(3));
        assert_eq!(schedule.offline_steps(), 0);
    }
}
