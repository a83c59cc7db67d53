//! Decides which members train next, by successive halving (Jamieson and Talwalkar, arXiv 1502.07943).
//!
//! Training proceeds in rungs. Each has three times the steps of the one before, and the last has all
//! of a run's steps. After a rung, the best third of the settings goes on. A sweep without halving has only
//! the last rung. A setting that fails gives its place to the next best. The decision depends on nothing
//! but the stored results and the failures, so a sweep can be resumed.

use std::collections::BTreeMap;

use crate::comparison::ranking;

/// The factor by which each rung divides the settings and multiplies the steps. With 2, a sweep stops
/// more often, and each stop costs an evaluation and a restart.
const FACTOR: usize = 3;

/// What is known about a member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    pub planned_steps: u64,
    /// Whether `planned_steps` is only an upper bound, because the run finds its length when it starts.
    pub is_length_unknown: bool,
    pub steps_done: u64,
    /// The held-out score after each evaluated step.
    pub scores: BTreeMap<u64, f64>,
    /// Scores that differ by no more than this are equal.
    pub rounding_error: f64,
    /// Whether the run has ended by itself before its planned steps, such as at its time limit.
    pub has_ended: bool,
    pub has_failed: bool,
}

/// A rung, as the number of times that a run's steps are divided by `FACTOR` for it. The last rung is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rung(pub u32);

impl Progress {
    fn target(&self, rung: Rung) -> u64 {
        let target = if self.is_length_unknown && rung != Rung(0) {
            // After one step the length is known, and no rung has been passed.
            1
        } else {
            self.planned_steps.div_ceil(FACTOR.pow(rung.0) as u64)
        };
        if self.has_ended {
            return target.min(self.steps_done);
        }
        target
    }

    /// Returns the step whose evaluation is the member's result in a rung, if there is one.
    pub fn evaluated_step(&self, rung: Rung) -> Option<u64> {
        let target = self.target(rung);
        self.scores.contains_key(&target).then_some(target)
    }

    fn needs_training(&self, rung: Rung) -> bool {
        let can_continue = !self.has_failed && !self.has_ended;
        can_continue && self.evaluated_step(rung).is_none() && self.steps_done <= self.target(rung)
    }
}

/// Returns the mean score in a rung of those members that have one.
pub fn mean_score(members: &[Progress], rung: Rung) -> Option<f64> {
    let score = |member: &Progress| Some(member.scores[&member.evaluated_step(rung)?]);
    let scores: Vec<f64> = members.iter().filter_map(score).collect();
    (!scores.is_empty()).then(|| scores.iter().sum::<f64>() / scores.len() as f64)
}

/// Whether all members of a setting have failed before their last evaluation, so that it can't win.
pub fn has_failed(members: &[Progress]) -> bool {
    let is_lost = |member: &Progress| member.has_failed && member.evaluated_step(Rung(0)).is_none();
    members.iter().all(is_lost)
}

/// A member that has to train up to a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub setting: usize,
    pub member: usize,
    pub step: u64,
}

/// Returns the rung that leaves one of this many settings for the last one.
pub fn first_rung(settings: usize) -> Rung {
    let others = settings.saturating_sub(1);
    Rung(others.checked_ilog(FACTOR).map_or(0, |power| power + 1))
}

/// Returns the jobs of the first unfinished rung, or none if the sweep is finished. The first seed of
/// every setting comes first, so that an interrupted sweep has a result for as many as possible.
pub fn next_jobs(settings: &[Vec<Progress>], first: Rung) -> Vec<Job> {
    let mut remaining: Vec<usize> = (0..settings.len()).collect();
    for rung in (0..=first.0).rev().map(Rung) {
        let mut jobs = Vec::new();
        for &setting in &remaining {
            for (member, progress) in settings[setting].iter().enumerate() {
                if progress.needs_training(rung) {
                    let step = progress.target(rung);
                    jobs.push(Job {
                        setting,
                        member,
                        step,
                    });
                }
            }
        }
        if !jobs.is_empty() {
            jobs.sort_by_key(|job| (job.member, job.setting));
            return jobs;
        }
        remaining = promoted(settings, &remaining, rung);
    }
    Vec::new()
}

fn promoted(settings: &[Vec<Progress>], remaining: &[usize], rung: Rung) -> Vec<usize> {
    let (mut ranked, mut promoted) = (Vec::new(), Vec::new());
    for &setting in remaining {
        let members = &settings[setting];
        match mean_score(members, rung) {
            Some(score) => ranked.push((setting, score)),
            // An earlier sweep has trained it beyond this rung, so it is ranked in a later one.
            None if members.iter().any(|member| !member.has_failed) => promoted.push(setting),
            None => {}
        }
    }

    // A tie goes to the setting that was listed first.
    let scores: Vec<f64> = ranked.iter().map(|(_, score)| *score).collect();
    let errors = settings
        .iter()
        .flatten()
        .map(|member| member.rounding_error);
    let order = ranking(&scores, errors.fold(0.0, f64::max)).into_iter();
    let mut ranked: Vec<usize> = order.map(|index| ranked[index].0).collect();
    let places = ranked.len().div_ceil(FACTOR);
    ranked.retain(|setting| !has_failed(&settings[*setting]));
    ranked.truncate(places);
    promoted.extend(ranked);
    promoted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn untrained(settings: usize) -> Vec<Vec<Progress>> {
        let member = Progress {
            planned_steps: 18,
            ..Progress::default()
        };
        vec![vec![member; 2]; settings]
    }

    /// Finishes only one job before it asks again, as if the sweep were killed each time. A setting's
    /// score is its index. Returns the steps of each setting's first member.
    fn finish(settings: &mut [Vec<Progress>], first: Rung) -> Vec<u64> {
        while let Some(job) = next_jobs(settings, first).pop() {
            let member = &mut settings[job.setting][job.member];
            member.steps_done = job.step;
            member.scores.insert(job.step, job.setting as f64);
        }
        settings
            .iter()
            .map(|members| members[0].steps_done)
            .collect()
    }

    #[test]
    fn the_best_third_goes_on_and_the_rest_can_follow_later() {
        let mut settings = untrained(8);
        assert_eq!(
            finish(&mut settings, first_rung(8)),
            [2, 2, 2, 2, 2, 6, 6, 18]
        );
        assert_eq!(finish(&mut settings, Rung(0)), [18; 8]);
        assert_eq!(finish(&mut untrained(3), first_rung(3)), [6, 6, 18]);
        assert_eq!(finish(&mut untrained(1), first_rung(1)), [18]);
    }

    #[test]
    fn a_failed_setting_gives_its_place_to_the_next() {
        let mut settings = untrained(5);
        settings[4]
            .iter_mut()
            .for_each(|member| member.has_failed = true);
        settings[3][1].has_failed = true;
        assert_eq!(finish(&mut settings, first_rung(5)), [2, 2, 6, 18, 0]);
    }

    #[test]
    fn settings_that_fail_after_their_promotion_are_replaced_until_one_finishes() {
        for (failing, steps) in [
            (4..5, [2, 2, 6, 18, 6]),
            (3..5, [2, 6, 18, 6, 6]),
            (1..5, [18, 6, 6, 6, 6]),
            (0..5, [6; 5]),
        ] {
            let mut settings = untrained(5);
            while let Some(job) = next_jobs(&settings, first_rung(5)).pop() {
                let member = &mut settings[job.setting][job.member];
                if job.step == 18 && failing.contains(&job.setting) {
                    member.has_failed = true;
                } else {
                    member.steps_done = job.step;
                    member.scores.insert(job.step, job.setting as f64);
                }
            }
            let done: Vec<u64> = settings.iter().map(|one| one[0].steps_done).collect();
            assert_eq!(done, steps, "{failing:?}");
        }
    }

    #[test]
    fn a_run_of_unknown_length_stops_to_report_it_only_for_halving() {
        let mut settings = untrained(2);
        settings[0][0].is_length_unknown = true;
        assert_eq!(next_jobs(&settings, Rung(1))[0].step, 1);
        assert_eq!(next_jobs(&settings, Rung(0))[0].step, 18);
    }

    #[test]
    fn a_run_that_ended_early_competes_with_its_last_score() {
        let mut settings = untrained(2);
        for member in &mut settings[0] {
            (member.steps_done, member.has_ended) = (3, true);
            member.scores.insert(3, 9.0);
        }
        assert_eq!(finish(&mut settings, first_rung(2)), [3, 6]);
    }

    #[test]
    fn settings_that_were_trained_without_halving_wait_for_the_new_ones() {
        let mut settings = untrained(2);
        finish(&mut settings, Rung(0));
        settings.extend(untrained(2));
        assert_eq!(finish(&mut settings, first_rung(4)), [18, 18, 2, 18]);
    }
}
