//! Compares sets, points, vectors and intervals item by item.

use super::{
    BigRational, Comparer, Delimiter, Expr, Result, compare::assignment, line, rational, shape,
    try_all,
};
use std::collections::BTreeSet;

/// The maximum size of sets that are compared item by item. Larger sets match only if they are
/// identical.
const LARGEST_SET: usize = 200;

enum List<'a> {
    /// An unordered collection of items.
    Set(&'a [Expr]),
    /// The items are ordered: a point, a vector, or an open interval.
    Point(&'a [Expr]),
    /// An interval that includes at least one endpoint.
    Interval(&'a [Expr], [Delimiter; 2]),
    One(&'a Expr),
    /// A union or another compound set.
    Other,
}

impl Comparer<'_> {
    /// Compares two answers of which at least one is a list, a set or an interval.
    pub(super) fn lists(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        let same = match (self.list(reference)?, self.list(answer)?) {
            (List::Set(ours), List::Set(theirs)) => self.any_order(ours, theirs)?,
            (List::Set(ours), List::Point(theirs)) => self.set_and_point(ours, theirs)?,
            // A point can match a set of named coordinates: `(3, 4)` matches `y = 4, x = 3`.
            (List::Point(ours), List::Set(theirs))
                if theirs.iter().all(|item| shape::equation(item).is_some()) =>
            {
                self.set_and_point(theirs, ours)?
            }
            (List::Point(ours), List::Set(theirs) | List::Point(theirs)) => {
                self.in_order(ours, theirs)?
            }
            (List::Interval(ours, ends), List::Interval(theirs, others)) => {
                ends == others && self.in_order(ours, theirs)?
            }
            // A single value matches a set with one distinct item.
            (List::One(one), List::Set(items) | List::Point(items)) => {
                matches!(self.distinct(items)?.as_slice(), [item] if self.answers(one, item)?)
            }
            (List::Set(items) | List::Point(items), List::One(one)) => {
                matches!(self.distinct(items)?.as_slice(), [item] if self.answers(item, one)?)
            }
            _ => false,
        };
        // Skip the comparison as sets of real numbers if either answer is a single number, because
        // it would give the same result.
        if same || line::is_number(reference) || line::is_number(answer) {
            return Ok(same);
        }
        self.same_on_the_line(reference, answer)
    }

    fn list<'e>(&mut self, expression: &'e Expr) -> Result<List<'e>> {
        use Delimiter::{Angle, Round};
        Ok(match expression {
            Expr::Set(items) => List::Set(items),
            Expr::Delimited { open, close, items } => match items.as_slice() {
                [low, high]
                    if ![open, close].contains(&&Angle) && (open, close) != (&Round, &Round) =>
                {
                    // `[2, 1]` is not an interval, because it is descending.
                    match (rational(low, self.fuel)?, rational(high, self.fuel)?) {
                        (Some(low), Some(high)) if low > high => List::Point(items),
                        _ => List::Interval(items, [*open, *close]),
                    }
                }
                _ => List::Point(items),
            },
            other if shape::is_scalar(other) => List::One(other),
            _ => List::Other,
        })
    }

    pub(super) fn in_order<'e>(
        &mut self,
        ours: impl IntoIterator<Item = &'e Expr, IntoIter: ExactSizeIterator>,
        theirs: impl IntoIterator<Item = &'e Expr, IntoIter: ExactSizeIterator>,
    ) -> Result<bool> {
        let (ours, theirs) = (ours.into_iter(), theirs.into_iter());
        Ok(ours.len() == theirs.len() && try_all(ours.zip(theirs), |(a, b)| self.answers(a, b))?)
    }

    /// Compares a set with a point. The items may be in any order, unless the set names its
    /// coordinates, as in `x = 1, y = 2`. In that case the point's coordinates must be in the order
    /// of the equations, or in the order of the variable names. (math-verify accepts any order.)
    fn set_and_point(&mut self, ours: &[Expr], theirs: &[Expr]) -> Result<bool> {
        let equated = |item| match shape::equation(item).and_then(assignment)? {
            (Expr::Symbol(name), value) => Some((name, value)),
            _ => None,
        };
        let Some(mut named) = ours.iter().map(equated).collect::<Option<Vec<_>>>() else {
            return self.any_order(ours, theirs);
        };
        if self.in_order(ours, theirs)? {
            return Ok(true);
        }
        named.sort_by_key(|(name, _)| *name);
        if named
            .array_windows()
            .any(|[before, after]| before.0 == after.0)
        {
            return self.any_order(ours, theirs);
        }
        self.in_order(named.into_iter().map(|(_, value)| value), theirs)
    }

    /// Returns whether two lists are equal as sets, ignoring order and duplicates.
    fn any_order(&mut self, ours: &[Expr], theirs: &[Expr]) -> Result<bool> {
        fn numbers(items: &[Expr]) -> Option<BTreeSet<&BigRational>> {
            let items = items.iter().map(|item| match item {
                Expr::Number(value) => Some(value),
                _ => None,
            });
            items.collect()
        }
        self.fuel.spend((ours.len() + theirs.len()) as u64 * 8)?;
        if let (Some(ours), Some(theirs)) = (numbers(ours), numbers(theirs)) {
            return Ok(ours == theirs);
        }
        if ours.len().max(theirs.len()) > LARGEST_SET {
            return Ok(ours == theirs);
        }
        let (ours, theirs) = (self.distinct(ours)?, self.distinct(theirs)?);
        self.some_order(ours, theirs)
    }

    /// Returns whether the items of `ours` can be matched one to one with those of `theirs`.
    pub(super) fn some_order<'e>(
        &mut self,
        ours: impl IntoIterator<Item = &'e Expr, IntoIter: ExactSizeIterator>,
        theirs: impl IntoIterator<Item = &'e Expr>,
    ) -> Result<bool> {
        let ours = ours.into_iter();
        let mut left: Vec<&Expr> = theirs.into_iter().collect();
        if ours.len() != left.len() {
            return Ok(false);
        }
        for one in ours {
            match self.partner(one, &left)? {
                Some(at) => left.remove(at),
                None => return Ok(false),
            };
        }
        Ok(true)
    }

    fn partner(&mut self, one: &Expr, others: &[&Expr]) -> Result<Option<usize>> {
        for (at, other) in others.iter().enumerate() {
            if self.answers(one, other)? {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    /// Removes the items that equal an earlier item.
    fn distinct<'e>(&mut self, items: &'e [Expr]) -> Result<Vec<&'e Expr>> {
        let mut kept: Vec<&Expr> = Vec::with_capacity(items.len());
        for item in items {
            // An equation and a value, such as `x = 1` and `1`, are not duplicates.
            let alike = |other: &&&Expr| {
                shape::equation(other).is_some() == shape::equation(item).is_some()
            };
            let others: Vec<&Expr> = kept.iter().filter(alike).copied().collect();
            if self.partner(item, &others)?.is_none() {
                kept.push(item);
            }
        }
        Ok(kept)
    }
}
