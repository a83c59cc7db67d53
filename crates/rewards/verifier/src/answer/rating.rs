//! Tells a rating such as `4/5`, which means 4, from a fraction.

use num_traits::{One, Signed, Zero};
use regex::Captures;

use crate::{math::expr::Expr, pattern::patterns};

use super::{question::Labels, read::ParsedAnswer, rules};

/// Models rate out of these even if the question states another scale, or none.
const CUSTOMARY_MAXIMA: [u64; 3] = [5, 10, 100];

patterns! {
    /// Captures the numerator and the denominator of a fraction or a rating.
    /// Example: `4.5/5`.
    SLASH_FRACTION = r"\b(\d+(?:\.\d+)?)\s*/\s*(\d+)(?:\.0+)?\b";
}

/// The scale of a question that may request a rating.
pub(super) struct RatingScale {
    /// The values that the top of the scale may have, or `None` if the model may choose any.
    maxima: Option<Vec<u64>>,
    /// Whether `0.5/5` is a rating but `1/5` is not. A reference answer between 0 and 1 is likely
    /// to be the value of a fraction, unless the question requests a rating on a stated scale.
    needs_decimal_numerator: bool,
}

impl RatingScale {
    /// Returns `None` if the question or the reference answer rules out a rating.
    pub(super) fn from_question(question: &str, reference: &ParsedAnswer) -> Option<Self> {
        let (Expr::Number(value) | Expr::Decimal(value)) = reference.tree.as_ref()? else {
            return None;
        };
        if value.is_negative() || rules::QUOTIENT_REQUEST.is_match(question) {
            return None;
        }
        let labels = Labels::from_question(question, &reference.text);
        let requests_rating = rules::RATING_REQUEST.is_match(question);
        if labels.is_none() && !requests_rating && !rules::RATING_MENTION.is_match(question) {
            return None;
        }
        let mut maxima = stated_maxima(question);
        maxima.extend(labels.and_then(|labels| labels.largest_number()));
        let states_scale = !maxima.is_empty();
        maxima.extend(CUSTOMARY_MAXIMA);
        let is_below_one = !value.is_zero() && *value < One::one();
        Some(Self {
            maxima: (states_scale || !requests_rating).then_some(maxima),
            needs_decimal_numerator: is_below_one && !(requests_rating && states_scale),
        })
    }

    /// Replaces each rating on this scale with its value. Other fractions stay as they are.
    pub(super) fn without_denominators(&self, text: &str) -> String {
        let replacement = |found: &Captures<'_>| {
            if self.contains(&found[1], &found[2]) {
                found[1].to_owned()
            } else {
                found[0].to_owned()
            }
        };
        SLASH_FRACTION.replace_all(text, replacement).into_owned()
    }

    fn contains(&self, numerator: &str, denominator: &str) -> bool {
        let (Ok(value), Ok(maximum)) = (numerator.parse::<f64>(), denominator.parse::<u64>())
        else {
            return false;
        };
        let is_top = (self.maxima.as_ref()).is_none_or(|maxima| maxima.contains(&maximum));
        let may_be_rating = numerator.contains('.') || !self.needs_decimal_numerator;
        is_top && may_be_rating && value <= maximum as f64
    }
}

fn stated_maxima(question: &str) -> Vec<u64> {
    rules::SCALE_MAXIMUM
        .captures_iter(question)
        .filter_map(|found| found.get(1).or(found.get(2))?.as_str().parse().ok())
        .collect()
}
