//! `accuracy`, `boxed` and `numeric`: 1 where the answer equals the gold answer, else 0.
//!
//! Source: Open-R1 `src/open_r1/rewards.py`, `accuracy_reward`, which Tina's is a copy of; `after` is
//! TRL's `trl/rewards/accuracy_rewards.py`, `reasoning_accuracy_reward`.

use tina_config_schema::section;
use tina_verifier::{Difference, Outcome};

use crate::{Compat, CompletionView, Finding, Judge, Rule, VerifierName};

section! {
    /// 1 if the answer equals the gold answer, else 0.
    Accuracy {
        /// How the answer is compared. Unset: both answers are interpreted as a person would (with `compat`, as
        /// the published code does); `boxed`, `numeric`: as the rewards of that name do.
        judge: Option<VerifierName> = None;
        /// Judge only the text after a marker such as `</think>`: the first of these that occurs in the
        /// completion, at its last occurrence. If none occurs, the answer is wrong. Empty: judge the whole text.
        #[check = no_empty_text]
        after: Vec<String> = Vec::new();
        /// Reproduce the results of this published code.
        compat: Option<Compat> = None;
    }
}

section! {
    /// 1 if the last `\boxed{…}` of the completion is the gold answer, else 0.
    Boxed {}
}

section! {
    /// 1 if the last number of the completion is exactly the gold answer, else 0.
    Numeric {}
}

fn no_empty_text(texts: &[String]) -> Option<String> {
    let empty = texts.iter().any(String::is_empty);
    empty.then(|| "must not hold an empty text".to_owned())
}

impl Accuracy {
    fn selected_verifier(&self) -> Judge {
        let reversed = self.compat == Some(Compat::OpenR1Base);
        Judge::of(self.judge, self.compat, reversed)
    }
}

impl Rule for Accuracy {
    fn judge(&self) -> Option<Judge> {
        Some(self.selected_verifier())
    }

    fn score(&self, completion: &CompletionView<'_>) -> Finding {
        let (judge, reference, prompt) = (
            self.selected_verifier(),
            completion.reference,
            completion.prompt,
        );
        let after = |end: &String| completion.text.rsplit_once(end.as_str());
        let outcome = match self.after.iter().find_map(after) {
            _ if self.after.is_empty() => completion.outcome(judge),
            Some((_, rest)) => judge.explain(reference, rest, prompt).outcome,
            None => Outcome::Different(Difference::NoAnswer),
        };
        let correct = match self.compat {
            Some(Compat::OpenR1Base) => Ok(outcome.published()),
            // As published, what can't be judged though there is a gold answer is wrong.
            Some(_) if !outcome.lacks_gold() => Ok(outcome == Outcome::Equal),
            _ => outcome.decided(),
        };
        correct.map(f64::from).into()
    }
}

/// Kinds that say what the judge of the same name does.
macro_rules! verifier_rewards {
    ($($rule:ident),*) => {$(
        impl Rule for $rule {
            fn judge(&self) -> Option<Judge> {
                Some(Judge::$rule)
            }

            fn score(&self, completion: &CompletionView<'_>) -> Finding {
                completion.outcome(Judge::$rule).decided().map(f64::from).into()
            }
        }
    )*};
}
verifier_rewards!(Boxed, Numeric);
