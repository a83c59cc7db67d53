//! Range checks for numeric keys.

use std::{
    fmt::Display,
    ops::{Bound, RangeBounds},
};

/// Validates a value, and returns an error message if it is invalid.
pub type Validator<'a, T> = &'a dyn Fn(&T) -> Option<String>;

/// A numeric config value type, possibly wrapped in `Option`, that can be checked against an
/// allowed range.
pub trait Ranged {
    /// The numeric type, without any `Option` around it.
    type Number: PartialOrd + Display;
    /// Returns the number, or `None` if the key is unset.
    fn number(&self) -> Option<Self::Number>;
}

macro_rules! ranged {
    ($($type:ty),*) => {$(
        impl Ranged for $type {
            type Number = Self;
            fn number(&self) -> Option<Self> {
                Some(*self)
            }
        }
    )*};
}
ranged!(u32, u64, usize, f64);

impl<T: Ranged> Ranged for Option<T> {
    type Number = T::Number;
    fn number(&self) -> Option<T::Number> {
        self.as_ref()?.number()
    }
}

/// Numbers above 0.
pub const POSITIVE: (Bound<f64>, Bound<f64>) = (Bound::Excluded(0.0), Bound::Unbounded);

/// Returns the range of numbers that are greater than 0 and no greater than `high`.
pub fn positive_to(high: f64) -> (Bound<f64>, Bound<f64>) {
    (Bound::Excluded(0.0), Bound::Included(high))
}

/// Describes the range for error messages and documentation, such as "between 1 and 256".
pub fn in_words<T: Ranged>(range: &impl RangeBounds<T::Number>) -> String {
    let low = match range.start_bound() {
        Bound::Included(low) => format!("{low} or more"),
        Bound::Excluded(low) => format!("above {low}"),
        Bound::Unbounded => String::new(),
    };
    let high = match (range.start_bound(), range.end_bound()) {
        (Bound::Included(low), Bound::Included(high)) => {
            return format!("between {low} and {high}");
        }
        (_, Bound::Included(high)) => format!("{high} at most"),
        (_, Bound::Excluded(high)) => format!("below {high}"),
        (_, Bound::Unbounded) => String::new(),
    };
    let both = [low, high].into_iter().filter(|part| !part.is_empty());
    both.collect::<Vec<_>>().join(", and ")
}

/// Returns an error message if the number is outside the range. `why` is an optional explanation.
pub fn outside<T: Ranged>(
    value: &T,
    range: &impl RangeBounds<T::Number>,
    why: &str,
) -> Option<String> {
    let number = value.number()?;
    let colon = if why.is_empty() { "" } else { ": " };
    (!range.contains(&number)).then(|| format!("must be {}{colon}{why}", in_words::<T>(range)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_says_what_a_value_must_be() {
        let refused = [
            outside(&0u32, &(1..), ""),
            outside(&Some(0u64), &(1..=256), ""),
            outside(&65usize, &(..=64), ""),
            outside(&1.0, &(0.0..1.0), ""),
            outside(&0.0, &POSITIVE, "or else"),
            outside(&1.5, &positive_to(1.0), ""),
        ];
        let expected = [
            "must be 1 or more",
            "must be between 1 and 256",
            "must be 64 at most",
            "must be 0 or more, and below 1",
            "must be above 0: or else",
            "must be above 0, and 1 at most",
        ];
        assert_eq!(refused.map(Option::unwrap), expected);
        assert_eq!(outside(&None::<f64>, &POSITIVE, ""), None);
        assert_eq!(outside(&1e-9, &positive_to(1.0), ""), None);
    }
}
