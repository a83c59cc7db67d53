//! `compat`: numbers that published code gives, where they differ from a reward's formula as meant.
//! `docs/rewards.md` lists the differences.

use tina_config_schema::choices;

choices! {
    /// Whose published numbers a reward reproduces.
    Compat {
        /// `shangshang-wang/Tina`, commit c6274cd.
        Tina = "tina",
        /// `huggingface/open-r1`, commit 1416fa0.
        OpenR1 = "open-r1",
        /// The commit of Open-R1 that Tina starts from, 7041fbc.
        OpenR1Base = "open-r1-base",
        /// `huggingface/trl` of 2026.
        Trl = "trl",
        /// math-verify 0.9.0, as it is without arguments; for accuracy alone.
        MathVerify = "math-verify",
    }
}

impl Compat {
    /// Those that count characters, reverse verdicts and leave curves unclipped.
    pub(crate) const EARLY: [Self; 3] = [Self::Tina, Self::OpenR1, Self::OpenR1Base];

    /// True for the numbers of [`Compat::EARLY`].
    pub(crate) fn is_early(compat: Option<Self>) -> bool {
        compat.is_some_and(|compat| Self::EARLY.contains(&compat))
    }

    /// The rule of a key for a reward that these published, and no others.
    pub(crate) fn one_of(known: &[Self]) -> impl Fn(&Option<Self>) -> Option<String> {
        |compat| {
            let other = compat.filter(|compat| !known.contains(compat))?;
            let name = other.as_str();
            Some(format!("there are no numbers of {name:?} for this reward"))
        }
    }

    /// The rule of a key for a reward that early code and TRL published.
    pub(crate) fn early_or_trl(compat: &Option<Self>) -> Option<String> {
        Self::one_of(&Self::ALL[..4])(compat)
    }
}
