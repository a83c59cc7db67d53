//! Reads the members' results from their journals.

use std::fs;

use tina_base::{
    RoundId,
    atomic_file::replace_file,
    digest::{Digest, hex, sha256},
};
use tina_results::{
    measure::{Measure, format_rewards},
    outcome::Outcome,
    suites::held_out_groups,
    unscored::is_unscored_eval,
};
use tina_run::{
    folder::JOURNAL_FILE,
    journal::{EvalRecord, JournalReader},
};

use crate::{
    SweepError,
    changes::stored_config,
    halving::{Job, Progress},
    plan::{Member, Plan},
};

/// This file in a member's folder says that the run has ended by itself before its planned steps.
const ENDED_FILE: &str = "ended-early.txt";

#[derive(Debug, Default)]
pub(crate) struct MemberResult {
    /// This is `None` until the run has started.
    pub(crate) run_id: Option<String>,
    pub(crate) progress: Progress,
    pub(crate) evals: Vec<EvalRecord>,
    /// The digest of the adapter after the latest step.
    pub(crate) adapter: Option<Digest>,
    pub(crate) seconds: f64,
    pub(crate) cost_usd: f64,
    pub(crate) error: Option<SweepError>,
}

pub(crate) struct Results<'a> {
    plan: &'a Plan,
    /// There is a list for each setting.
    pub(crate) members: Vec<Vec<MemberResult>>,
    /// All members are scored by the same measure.
    pub(crate) measure: Measure,
}

impl MemberResult {
    fn score_by(&mut self, measure: Measure) {
        let scores = self
            .evals
            .iter()
            .map(|one| (one.step, measure.estimate(one).mean));
        self.progress.scores = scores.collect();
        self.progress.rounding_error = measure.rounding_error();
    }

    /// Whether no completion of the evaluation after `step` was scored.
    pub(crate) fn is_unscored(&self, step: u64) -> bool {
        self.evals
            .iter()
            .any(|eval| eval.step == step && is_unscored_eval(eval))
    }
}

fn open_journal(member: &Member) -> Result<Option<JournalReader>, SweepError> {
    Ok(JournalReader::open(
        &member.config().run_dir().join(JOURNAL_FILE),
    )?)
}

/// Identifies a run that has ended, and the limits that may have ended it. With others it can go on.
fn ended_text(member: &Member, journal: &JournalReader) -> Result<String, SweepError> {
    let config = member.config();
    let (run_id, steps) = (journal.run_id()?, journal.steps_done()?);
    let limits = (
        config.run.max_hours,
        config.run.max_steps_without_signal,
        config.cost.budget_usd,
        config.eval.patience,
    );
    // A run without a step isn't compared with its stored config, so any change must restart it.
    let settings = if steps == 0 {
        member.given.to_toml()
    } else {
        format!("{limits:?}")
    };
    let digest = hex(&sha256(settings.as_bytes())[..8]);
    Ok(format!(
        "{run_id} ended after step {steps}, with the settings {digest}\n"
    ))
}

/// Whether the run has ended by itself, and would not go on if it were resumed.
fn has_ended(member: &Member, journal: &JournalReader) -> Result<bool, SweepError> {
    let noted = fs::read_to_string(member.config().run_dir().join(ENDED_FILE));
    if noted.unwrap_or_default() == ended_text(member, journal)? {
        return Ok(true);
    }
    // That file is missing if the limit was reached at the end of a rung, or if `run.store` had the run.
    let counters = journal.counters()?;
    let limit = counters.time_limit(member.config());
    Ok(limit.is_some_and(|(seconds, _)| counters.elapsed_seconds >= seconds))
}

/// The scores are left to [`Results::score`], because they depend on the other members.
fn read_member(member: &Member) -> Result<MemberResult, SweepError> {
    let mut result = MemberResult::default();
    let progress = &mut result.progress;
    progress.planned_steps = member.checked.max_steps;
    progress.is_length_unknown = member.config().data.epochs.is_some();
    let Some(journal) = open_journal(member)? else {
        return Ok(result);
    };

    result.run_id = Some(journal.run_id()?);
    result.evals = journal.evals()?;
    progress.steps_done = journal.steps_done()?;
    let is_evaluated = result
        .evals
        .iter()
        .any(|eval| eval.step == progress.steps_done);
    progress.has_ended = is_evaluated && has_ended(member, &journal)?;
    if progress.steps_done > 0 {
        result.adapter = journal.adapter_digest(progress.steps_done)?;
        if progress.is_length_unknown {
            progress.planned_steps = stored_config(member.config())?.run.steps;
            progress.is_length_unknown = false;
        }
    }

    let counters = journal.counters()?;
    result.seconds = counters.elapsed_seconds;
    result.cost_usd = counters.cost_usd(member.config());
    Ok(result)
}

/// Returns the score of each held-out example in the evaluation after `step`.
pub(crate) fn example_scores(
    member: &Member,
    step: u64,
    measure: Measure,
) -> Result<Vec<f64>, SweepError> {
    let journal =
        open_journal(member)?.ok_or_else(|| SweepError::Deleted(member.name().to_owned()))?;
    let eval = journal.evals()?.into_iter().find(|eval| eval.step == step);
    let groups = held_out_groups(&eval.unwrap_or_default());
    let completions = journal.completions_of(RoundId::eval(step), groups)?;
    let mut scores = Vec::new();
    for group in completions.chunk_by(|one, next| one.id().group == next.id().group) {
        let outcomes = group
            .iter()
            .map(|one| Outcome::from_completion(one, Some(member.config())));
        scores.push(measure.score(&outcomes.collect::<Vec<_>>()));
    }
    Ok(scores)
}

impl<'a> Results<'a> {
    pub(crate) fn read(plan: &'a Plan) -> Result<Self, SweepError> {
        let settings = plan.settings.iter();
        let members = settings.map(|setting| setting.members.iter().map(read_member).collect());
        let mut results = Self {
            plan,
            members: members.collect::<Result<_, _>>()?,
            measure: Measure::default(),
        };
        results.score();
        Ok(results)
    }

    fn score(&mut self) {
        let evals = self.members.iter().flatten().flat_map(|one| &one.evals);
        self.measure = Measure::from_evals(evals);
        for member in self.members.iter_mut().flatten() {
            member.score_by(self.measure);
        }
    }

    pub(crate) fn progress(&self) -> Vec<Vec<Progress>> {
        let of_setting =
            |members: &Vec<MemberResult>| members.iter().map(|one| one.progress.clone()).collect();
        self.members.iter().map(of_setting).collect()
    }

    fn member(&self, job: Job) -> &'a Member {
        &self.plan.settings[job.setting].members[job.member]
    }

    pub(crate) fn refresh(&mut self, job: Job) -> Result<(), SweepError> {
        self.members[job.setting][job.member] = read_member(self.member(job))?;
        self.score();
        Ok(())
    }

    pub(crate) fn record_success(&mut self, job: Job) -> Result<(), SweepError> {
        let member = self.member(job);
        let progress = read_member(member)?.progress;
        if let Some(journal) = open_journal(member)?
            && progress.steps_done < job.step.min(progress.planned_steps)
        {
            let path = member.config().run_dir().join(ENDED_FILE);
            replace_file(&path, ended_text(member, &journal)?)
                .map_err(SweepError::in_file(&path))?;
        }
        self.refresh(job)?;
        let progress = &self.members[job.setting][job.member].progress;
        if progress.steps_done <= job.step && !progress.scores.contains_key(&progress.steps_done) {
            self.record_failure(job, SweepError::NotEvaluated);
        }
        Ok(())
    }

    pub(crate) fn record_failure(&mut self, job: Job, error: SweepError) {
        // The failure may be a damaged journal, and then the earlier results stay.
        let _ = self.refresh(job);
        let result = &mut self.members[job.setting][job.member];
        result.progress.has_failed = true;
        result.error = Some(error);
    }

    pub(crate) fn describe_start(&self, job: Job) -> String {
        let name = self.member(job).name();
        let progress = &self.members[job.setting][job.member].progress;
        if progress.is_length_unknown && job.step == progress.planned_steps {
            return format!("{name}: training to its last step");
        }
        format!("{name}: training to step {}", job.step)
    }

    /// Says in one line how a job has ended.
    pub(crate) fn describe(&self, job: Job) -> String {
        let (name, result) = (
            self.member(job).name(),
            &self.members[job.setting][job.member],
        );
        let step = result.progress.steps_done;
        match (&result.error, result.progress.scores.get(&step)) {
            (Some(error), _) => format!("{name}: failed: {error}"),
            _ if result.is_unscored(step) => format!("{name}: unscored after step {step}"),
            (None, Some(score)) => {
                let [score] = format_rewards([*score]);
                format!("{name}: held-out score {score} after step {step}")
            }
            (None, None) => format!("{name}: stopped after step {step}"),
        }
    }
}
