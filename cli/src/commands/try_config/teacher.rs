//! Prints the teacher's results, and how they compare with the student's.

use std::sync::Arc;

use tina_data::Prompt;
use tina_eval::{TeacherTrial, TeacherVerdict, Trial};
use tina_results::words;

use super::{likely, line};

pub(super) fn first_answer(trial: &Trial, prompt: &Arc<Prompt>) -> Option<String> {
    let mut examples = trial.teacher.as_ref()?.examples.iter();
    let example = examples.find(|example| Arc::ptr_eq(&example.prompt, prompt))?;
    Some(example.answers.first()?.completion.text.clone())
}

pub(super) fn text(teacher: &TeacherTrial) -> String {
    let mut text = String::new();
    if let Some(truncated) = teacher.truncated_share {
        text += "The teacher:\n";
        if let Some(right) = teacher.right {
            text += &line(right.mean, &format!("correct ({})", likely(right)));
        }
        text += &line(truncated, "truncated");
    }
    if let Some((own, student)) = teacher.mean_reward.zip(teacher.student_mean_reward) {
        let [own, student] = [own, student].map(words::number);
        text += &format!("Mean reward: {own}, against the student's {student}\n");
    }

    let gap = difference(teacher);
    text + &match teacher.verdict {
        TeacherVerdict::Better => format!("The teacher is better than the student: {gap}\n"),
        TeacherVerdict::Unclear => {
            format!("warning: the teacher isn't clearly better than the student: {gap}\n")
        }
        TeacherVerdict::NoBetter => {
            format!("warning: the teacher is no better than the student: {gap}\n")
        }
        TeacherVerdict::Unmeasured => {
            "No example has a reference answer, so the two can't be compared.\n".to_owned()
        }
        TeacherVerdict::NotEvaluated => "The teacher wasn't evaluated, because it is a server \
            (teacher.url). `tina eval CONFIG --against URL` can do that.\n"
            .to_owned(),
    }
}

fn difference(teacher: &TeacherTrial) -> String {
    let Some(gain) = teacher.difference else {
        return String::new();
    };
    if teacher.mean_reward.is_some() {
        return format!("a difference of {}", words::number(gain));
    }
    let [mean, low, high] = [gain.mean, gain.low, gain.high].map(|share| 100.0 * share);
    format!("{mean:+.0} points (likely {low:+.0} to {high:+.0})")
}
