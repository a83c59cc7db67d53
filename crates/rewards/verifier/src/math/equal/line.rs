//! Compares sets of real numbers written as intervals, unions or inequalities in one variable.
//! Membership is tested at every boundary point of either set, and at one point in each gap between
//! them.

use super::{
    BigRational, CompareError, Comparer, Delimiter, Expr, Function, Relation, Result, SetOperation,
    numeric, rational, relation::difference, scalar::infinity, scalar::last_decimal, shape,
    try_all, try_any,
};
use num_bigint::BigInt;
use num_traits::{One, Signed, Zero};
use std::cmp::Ordering;

/// Sets with more boundary points than this are not compared.
const MAX_PLACES: usize = 60;
/// A value that is assumed to lie beyond every boundary point.
const FAR: i64 = 1_000_000_000;

/// Returns whether the expression is the symbol ℝ.
pub(super) fn is_reals(expression: &Expr) -> bool {
    matches!(expression, Expr::Symbol(name) if name.eq_ignore_ascii_case("mathbb{r}"))
}

/// Returns whether an expression is a single number rather than a set, list or relation.
pub(super) fn is_number(expression: &Expr) -> bool {
    shape::is_scalar(expression) && !is_reals(expression)
}

/// Returns the unknown of a condition: `x` for `x > 3`, or `f(x)` for `0 < f(x) < 1`. Returns
/// `None` unless there is exactly one.
pub(super) fn variable(condition: &Expr) -> Option<&Expr> {
    fn collect<'e>(expression: &'e Expr, found: &mut Vec<&'e Expr>) {
        match expression {
            _ if is_reals(expression) || found.contains(&expression) => {}
            Expr::Symbol(_) | Expr::Call(Function::Named, _) => found.push(expression),
            other => {
                for child in shape::children(other) {
                    collect(child, found);
                }
            }
        }
    }
    let mut found = Vec::new();
    collect(condition, &mut found);
    match found.as_slice() {
        [one] => Some(*one),
        _ => None,
    }
}

/// Returns the placeholder that replaces a set's variable, whatever its name was.
fn x() -> Expr {
    Expr::Symbol(String::new())
}

impl Comparer<'_> {
    /// Returns whether two sets of reals are equal. If either can't be interpreted as such a set,
    /// they are compared structurally.
    pub(super) fn same_on_the_line(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        let (mut ours, mut theirs) = (reference.clone(), answer.clone());
        self.valued(&mut ours, variable(reference))?;
        self.valued(&mut theirs, variable(answer))?;
        let mut places = Vec::new();
        let mut sets = [&ours, &theirs].into_iter();
        match sets.try_for_each(|set| self.places(set, &mut places)) {
            Err(CompareError::Undefined) => return self.same_parts(reference, answer),
            found => found?,
        }
        // Endpoints written as decimals are compared with the decimal tolerance.
        let is_decimal = |set: &Expr| shape::any(set, &|node| matches!(node, Expr::Decimal(_)));
        let is_rounded = is_decimal(reference) || is_decimal(answer);
        let rounding = self.comparison.float_rounding;
        let near = last_decimal(if is_rounded { rounding } else { 9 });
        places.sort();
        places.dedup_by(|a, b| (&*a - &*b).abs() < near);
        if places.len() > MAX_PLACES {
            return Ok(false);
        }
        let one = BigRational::one();
        let between = |[low, high]: &[BigRational; 2]| (low + high) / BigInt::from(2);
        let mut all: Vec<BigRational> = places.array_windows().map(between).collect();
        let lowest = places.first().map(|first| first - &one);
        all.push(lowest.unwrap_or_default());
        all.extend(places.last().map(|last| last + &one));
        all.extend(places);
        try_all(&all, |place| {
            Ok(self.holds(&ours, place, &near)? == self.holds(&theirs, place, &near)?)
        })
    }

    fn same_parts(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        match (reference, answer) {
            (Expr::SetOperation(a, ours), Expr::SetOperation(b, theirs)) if a == b => {
                self.some_order(ours, theirs)
            }
            (Expr::SetBuilder { .. }, Expr::SetBuilder { .. }) => {
                self.in_order(shape::children(reference), shape::children(answer))
            }
            _ => Ok(false),
        }
    }

    /// Evaluates the constants in a set, and replaces its variable with the placeholder.
    fn valued(&mut self, set: &mut Expr, variable: Option<&Expr>) -> Result<()> {
        if Some(&*set) == variable {
            *set = x();
        } else if shape::is_scalar(set) && shape::is_constant(set) && infinity(set).is_none() {
            if let Some(value) = numeric::real(set, self.fuel)? {
                *set = Expr::Number(value);
            }
        } else {
            for part in shape::children_mut(set) {
                self.valued(part, variable)?;
            }
        }
        Ok(())
    }

    /// Collects the boundary points of a set of reals. Fails with [`CompareError::Undefined`] if the
    /// expression can't be interpreted as such a set.
    fn places(&mut self, set: &Expr, found: &mut Vec<BigRational>) -> Result<()> {
        self.fuel.spend(4)?;
        let parts = match set {
            Expr::Number(value) => {
                found.push(value.clone());
                return Ok(());
            }
            other if is_reals(other) || infinity(other).is_some() => return Ok(()),
            Expr::Delimited { open, close, items } => {
                let falls = match items.as_slice() {
                    // A descending pair is a point in the plane, not an interval.
                    [Expr::Number(low), Expr::Number(high)] => low > high,
                    ends => ends.len() != 2,
                };
                if falls || [open, close].contains(&&Delimiter::Angle) {
                    return Err(CompareError::Undefined);
                }
                items
            }
            Expr::Set(items) if items.iter().any(|i| matches!(i, Expr::Delimited { .. })) => {
                return Err(CompareError::Undefined);
            }
            Expr::Set(items)
            | Expr::SetOperation(_, items)
            | Expr::And(items)
            | Expr::Or(items) => items,
            Expr::SetBuilder { element, condition } => {
                let over_reals = match &**element {
                    Expr::Relation { sides, .. } => sides.last().is_some_and(is_reals),
                    element => *element == x(),
                };
                if !over_reals {
                    return Err(CompareError::Undefined);
                }
                return self.places(condition, found);
            }
            Expr::Relation { sides, operators } => {
                for (pair, operator) in sides.array_windows().zip(operators) {
                    match pair {
                        [left, right] if !is_membership(*operator, right) => {
                            self.roots(left, right, found)?;
                        }
                        [name, set] if *name == x() => self.places(set, found)?,
                        _ => return Err(CompareError::Undefined),
                    }
                }
                return Ok(());
            }
            _ => return Err(CompareError::Undefined),
        };
        parts.iter().try_for_each(|part| self.places(part, found))
    }

    /// Finds the values of the variable at which both sides of a piecewise linear relation such as
    /// `|x - 1| < 2` are equal. The values are found by linear extrapolation from very negative and
    /// very positive inputs.
    fn roots(&mut self, left: &Expr, right: &Expr, found: &mut Vec<BigRational>) -> Result<()> {
        for far in [-FAR, FAR].map(|far| BigRational::from_integer(far.into())) {
            let next = &far + BigRational::one();
            let here = self.difference(left, right, &far)?;
            let there = self.difference(left, right, &next)?;
            if here == there {
                return Err(CompareError::Undefined);
            }
            let root = far - &here / (there - &here);
            if !self.difference(left, right, &root)?.is_zero() {
                return Err(CompareError::Undefined);
            }
            found.push(root);
        }
        Ok(())
    }

    fn difference(&mut self, left: &Expr, right: &Expr, at: &BigRational) -> Result<BigRational> {
        let mut difference = difference(left, right);
        shape::replace(&mut difference, &x(), &Expr::Number(at.clone()));
        rational(&difference, self.fuel)?.ok_or(CompareError::Undefined)
    }

    fn holds(&mut self, set: &Expr, place: &BigRational, near: &BigRational) -> Result<bool> {
        self.fuel.spend(4)?;
        let order = |difference: BigRational| {
            if difference.abs() < *near {
                Ordering::Equal
            } else {
                difference.cmp(&BigRational::zero())
            }
        };
        let mut contains = |part: &Expr| self.holds(part, place, near);
        Ok(match set {
            Expr::Number(value) => order(place - value).is_eq(),
            Expr::Delimited { open, close, items } => {
                let within = |end: Option<&Expr>, closed: &Delimiter, outside: Ordering| match end {
                    Some(Expr::Number(end)) => match order(place - end) {
                        Ordering::Equal => *closed == Delimiter::Square,
                        order => order != outside,
                    },
                    _ => true,
                };
                within(items.first(), open, Ordering::Less)
                    && within(items.last(), close, Ordering::Greater)
            }
            Expr::Set(items) | Expr::Or(items) | Expr::SetOperation(SetOperation::Union, items) => {
                try_any(items, contains)?
            }
            Expr::And(items) | Expr::SetOperation(SetOperation::Intersection, items) => {
                try_all(items, contains)?
            }
            Expr::SetOperation(SetOperation::Difference, items) => {
                contains(&items[0])? && !try_any(&items[1..], contains)?
            }
            Expr::SetBuilder { condition, .. } => contains(condition)?,
            Expr::Relation { sides, operators } => try_all(
                sides.array_windows().zip(operators),
                |([left, right], operator)| {
                    if is_membership(*operator, right) {
                        let negated = matches!(operator, Relation::NotIn | Relation::NotEqual);
                        return Ok(self.holds(right, place, near)? != negated);
                    }
                    match self.difference(left, right, place) {
                        Err(CompareError::Undefined) => Ok(false),
                        difference => Ok(holds(*operator, order(difference?))),
                    }
                },
            )?,
            // The only remaining case is ℝ, which contains every number.
            _ => true,
        })
    }
}

/// Returns whether a relation tests set membership: `x ∈ S`, and also `x = 1, 2` and `x ≠ 1, 2`.
fn is_membership(operator: Relation, right: &Expr) -> bool {
    match operator {
        Relation::In | Relation::NotIn => true,
        Relation::Equal | Relation::NotEqual => matches!(right, Expr::Set(_)),
        _ => false,
    }
}

/// Returns whether a comparison with zero, such as `value < 0`, holds for a value with the given
/// sign.
fn holds(operator: Relation, sign: Ordering) -> bool {
    match operator {
        Relation::Equal => sign.is_eq(),
        Relation::NotEqual => sign.is_ne(),
        Relation::Less => sign.is_lt(),
        Relation::LessEqual => sign.is_le(),
        Relation::Greater => sign.is_gt(),
        Relation::GreaterEqual => sign.is_ge(),
        Relation::In | Relation::NotIn | Relation::Approximate => false,
    }
}
