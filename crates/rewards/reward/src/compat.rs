//! The `compat` key reproduces the scores of published implementations where they deviate from a
//! reward's intended formula. `docs/reward-reference.md` lists the differences.

use tina_config_schema::choices;

choices! {
    /// The published implementation whose scores a reward reproduces.
    Compat {
        /// `shangshang-wang/Tina`, commit c6274cd.
        Tina = "tina",
        /// `huggingface/open-r1`, commit 1416fa0.
        OpenR1 = "open-r1",
        /// The Open-R1 commit that the Tina paper's code is based on, 7041fbc.
        OpenR1Base = "open-r1-base",
        /// `huggingface/trl` of 2026.
        Trl = "trl",
        /// math-verify 0.9.0 with its default arguments. Only the `accuracy` reward supports it.
        MathVerify = "math-verify",
    }
}

impl Compat {
    /// The older reward implementations: the Tina paper's code and both Open-R1 versions. They
    /// measure length in characters instead of tokens, swap the verifier's arguments, and don't
    /// clip their reward curves.
    pub(crate) const EARLY: [Self; 3] = [Self::Tina, Self::OpenR1, Self::OpenR1Base];

    /// Returns whether `compat` is one of [`Compat::EARLY`].
    pub(crate) fn is_early(compat: Option<Self>) -> bool {
        compat.is_some_and(|compat| Self::EARLY.contains(&compat))
    }

    /// Returns a check for the `compat` key that accepts only the implementations in `known`.
    pub(crate) fn one_of(known: &[Self]) -> impl Fn(&Option<Self>) -> Option<String> {
        |compat| {
            let other = compat.filter(|compat| !known.contains(compat))?;
            let name = other.as_str();
            Some(format!(
                "{name:?} has no implementation of this reward, so `compat` can't reproduce that library's scores; remove `compat`, or set it to a library that implements the reward"
            ))
        }
    }

    /// Validates the `compat` key of a reward that the Tina paper's code, Open-R1 and TRL all
    /// implement.
    pub(crate) fn early_or_trl(compat: &Option<Self>) -> Option<String> {
        Self::one_of(&Self::ALL[..4])(compat)
    }
}
