//! Compares the teacher with the student, example by example. Distillation copies the teacher's mistakes
//! too, so it only helps if the teacher is the better model.

use serde::Serialize;
use tina_config::RunConfig;
use tina_results::{
    advice::notes::percent,
    measure::Measure,
    outcome::Outcome,
    statistics::{Estimate, Tally, difference, pass_at_1},
};

use super::{Advice, TrialExample, advice::MANY, is_measured, share, tally};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TeacherVerdict {
    /// The interval of the difference is above 0.
    Better,
    /// The teacher is ahead, but that may be chance.
    Unclear,
    NoBetter,
    /// The examples have no reference answers.
    Unmeasured,
    /// The teacher is a server, which isn't sampled.
    #[default]
    NotEvaluated,
}

/// The teacher's results on the student's examples, with the same sampling settings.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TeacherTrial {
    #[serde(skip)]
    pub examples: Vec<TrialExample>,
    pub verdict: TeacherVerdict,
    pub right: Option<Estimate>,
    /// These two are only set if `eval.reward` is graded.
    pub mean_reward: Option<Estimate>,
    pub student_mean_reward: Option<Estimate>,
    /// The teacher's mean reward minus the student's if that is graded, and otherwise their accuracies'.
    pub difference: Option<Estimate>,
    pub truncated_share: Option<f64>,
}

impl TeacherTrial {
    /// Returns `None` if the run has no teacher. `teacher` is `None` if it wasn't sampled.
    pub(super) fn new(
        config: &RunConfig,
        student: &[TrialExample],
        teacher: Option<Vec<TrialExample>>,
    ) -> Option<Self> {
        let Some(examples) = teacher else {
            return config.has_teacher().then(Self::default);
        };
        let mut trial = Self {
            verdict: TeacherVerdict::Unmeasured,
            truncated_share: Some(share(&examples, |one| one.completion.is_truncated())),
            examples,
            ..Self::default()
        };
        if is_measured(config, student) {
            trial.compare(config, student);
        }
        Some(trial)
    }

    fn compare(&mut self, config: &RunConfig, student: &[TrialExample]) {
        let own = outcomes(config, &self.examples);
        let other = outcomes(config, student);
        let measure = Measure::from_outcomes(own.iter().chain(&other).flatten());
        if measure.has_accuracy() {
            self.right = Some(pass_at_1(&tallies(&self.examples)));
        }
        if measure.is_graded() {
            self.mean_reward = Some(measure.mean_reward(&own));
            self.student_mean_reward = Some(measure.mean_reward(&other));
            self.difference = measure.reward_difference(&own, &other);
        } else {
            self.difference = difference(&tallies(&self.examples), &tallies(student));
        }

        self.verdict = match self.difference {
            Some(gain) if gain.low > 0.0 => TeacherVerdict::Better,
            Some(gain) if gain.mean > measure.rounding_error() => TeacherVerdict::Unclear,
            _ => TeacherVerdict::NoBetter,
        };
    }

    /// A teacher gives a signal on every token, so the advice on groups and first successes doesn't apply.
    pub(super) fn advise(&self, config: &RunConfig) -> Advice {
        let cut_off = share(&self.examples, |one| {
            one.completion.is_truncated() && !one.completion.correct
        });
        if cut_off >= MANY {
            let reason = format!(
                "{} of the teacher's completions are truncated, so the student would rarely see how \
                 they end",
                percent(cut_off)
            );
            let value = (2 * config.max_tokens()).to_string();
            return Advice::change("sampling.max_tokens", value, reason);
        }

        match self.verdict {
            TeacherVerdict::Better => Advice::fine("the teacher is better than the student"),
            TeacherVerdict::Unclear | TeacherVerdict::NoBetter => {
                let reason = "the student learns to answer like its teacher, so it has little to gain. \
                    Use a stronger teacher, and check that it is prompted as it was trained \
                    (data.prompt_template, data.system_prompt)";
                Advice::change(teacher_key(config), None, reason.to_owned())
            }
            TeacherVerdict::Unmeasured => Advice::fine(
                "the teacher gives a signal on every token. Without reference answers, read its \
                 completions above, because the student learns its mistakes too",
            ),
            TeacherVerdict::NotEvaluated => Advice::fine(
                "the teacher gives a signal on every token. Check that it is better than the student, \
                 because the student learns its mistakes too",
            ),
        }
    }
}

fn teacher_key(config: &RunConfig) -> &'static str {
    if config.teacher.adapter.is_some() {
        "teacher.adapter"
    } else if config.teacher.source.is_some() {
        "teacher.source"
    } else {
        "teacher.system_prompt"
    }
}

fn tallies(examples: &[TrialExample]) -> Vec<Tally> {
    examples.iter().map(|one| tally(&one.answers)).collect()
}

fn outcomes(config: &RunConfig, examples: &[TrialExample]) -> Vec<Vec<Outcome>> {
    let mut all = Vec::new();
    for example in examples {
        let answers = example.answers.iter();
        let own = answers.map(|one| Outcome::from_completion(&one.completion, Some(config)));
        all.push(own.collect());
    }
    all
}
