//! Compares equations and inequalities.

use super::{Comparer, Expr, Relation, Result, line, numeric, shape};
use std::cmp::Ordering;

impl Comparer<'_> {
    /// Compares two equations, each given as a list of its sides. For a chain such as `a = b = c`,
    /// only the first and last sides are used.
    pub(super) fn equations(&mut self, reference: &[Expr], answer: &[Expr]) -> Result<bool> {
        let ([a, .., b], [c, .., d]) = (reference, answer) else {
            return Ok(false);
        };
        let all = |is: fn(&Expr) -> bool| [a, b, c, d].into_iter().all(is);
        if !all(shape::is_scalar) {
            return Ok(self.answers(a, c)? && self.answers(b, d)?
                || self.answers(a, d)? && self.answers(b, c)?);
        }
        // The answer `2 + 3 = 5` means 5.
        if all(shape::is_constant) {
            return self.scalars(b, d);
        }
        // Compare left side with left side and right with right. Subtracting the sides would lose
        // the tolerance for decimals (`x = 0.333` matches `x = 1/3`), and is impossible for text.
        let by_sides = |side: &Expr| shape::is_decimal(side) || matches!(side, Expr::Text(_));
        if [a, b, c, d].into_iter().any(by_sides) {
            return Ok(self.scalars(a, c)? && self.scalars(b, d)?);
        }
        // Clear the denominators, so that `x/y = 2/3` matches `3x = 2y`.
        let (ours, theirs) = (cleared(difference(a, b)), cleared(difference(c, d)));
        Ok(numeric::sign_of_ratio(ours, theirs, self.fuel)?.is_some())
    }

    /// Compares two answers of which at least one is an inequality or a combination of
    /// inequalities.
    pub(super) fn inequalities(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        let (ours, theirs) = (
            shape::is_inequality(reference),
            shape::is_inequality(answer),
        );
        if ours && theirs {
            return self.two_inequalities(reference, answer);
        }
        // If the reference answer is an inequality (`x > 3`), the equivalent set of reals (`(3,
        // ∞)`) is accepted. An inequality is accepted for a set only if the `set_relation` option
        // is on.
        let are_sets = !line::is_number(reference) && !line::is_number(answer);
        let is_asked = ours || self.comparison.set_relation;
        Ok(is_asked && are_sets && self.same_on_the_line(reference, answer)?)
    }

    fn two_inequalities(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        let (ours, theirs) = match (reference, answer) {
            (Expr::Or(ours), Expr::Or(theirs)) => (ours.clone(), theirs.clone()),
            _ => (singles(reference), singles(answer)),
        };
        let same = match (ours.as_slice(), theirs.as_slice()) {
            ([one], [other]) => self.same_single(one, other)?,
            (ours, theirs) => self.some_order(ours, theirs)?,
        };
        let variable = line::variable(reference);
        let same_variable = variable.is_some() && variable == line::variable(answer);
        Ok(same || same_variable && self.same_on_the_line(reference, answer)?)
    }

    /// Compares two simple relations, such as `x < 3` and `2x < 6`, neither of which is a chain.
    fn same_single(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        let (Some((a, operator, b)), Some((c, other, d))) = (single(reference), single(answer))
        else {
            return Ok(false);
        };
        if operator != other {
            return Ok(false);
        }
        if self.answers(a, c)? && self.answers(b, d)? {
            return Ok(true);
        }
        let scalars = [a, b, c, d].into_iter().all(shape::is_scalar);
        if !scalars || matches!(operator, Relation::In | Relation::NotIn) {
            return Ok(false);
        }
        let factor = numeric::sign_of_ratio(difference(a, b), difference(c, d), self.fuel)?;
        Ok(match operator {
            Relation::NotEqual | Relation::Equal => factor.is_some(),
            _ => factor == Some(Ordering::Greater),
        })
    }
}

/// Returns the operands and the operator of a relation with exactly two sides.
fn single(relation: &Expr) -> Option<(&Expr, Relation, &Expr)> {
    if let Expr::Relation { sides, operators } = relation
        && let ([left, right], [operator]) = (sides.as_slice(), operators.as_slice())
    {
        return Some((left, *operator, right));
    }
    None
}

/// Returns `left - right`.
pub(super) fn difference(left: &Expr, right: &Expr) -> Expr {
    Expr::Sum(vec![left.clone(), Expr::Negated(Box::new(right.clone()))])
}

/// Multiplies an expression by all of its non-constant denominators.
fn cleared(sum: Expr) -> Expr {
    fn denominators(expression: &Expr, found: &mut Vec<Expr>) {
        match expression {
            Expr::Sum(items) | Expr::Product(items) => {
                items.iter().for_each(|item| denominators(item, found));
            }
            Expr::Negated(inner) => denominators(inner, found),
            Expr::Quotient(above, below) => {
                denominators(above, found);
                if !shape::is_constant(below) && !found.contains(below) {
                    found.push((**below).clone());
                }
            }
            _ => {}
        }
    }
    let mut factors = Vec::new();
    denominators(&sum, &mut factors);
    factors.push(sum);
    Expr::Product(factors)
}

/// Splits a chain or a conjunction into two-sided relations, and flips > and ≥ into < and ≤. Other
/// expressions are unchanged.
fn singles(expression: &Expr) -> Vec<Expr> {
    match expression {
        Expr::And(items) => items.iter().flat_map(singles).collect(),
        Expr::Relation { sides, operators } => {
            let pairs = sides.array_windows().zip(operators);
            let single = |(pair, operator): (&[Expr; 2], &Relation)| {
                let turned = || pair.iter().rev().cloned().collect();
                let (sides, operator) = match operator {
                    Relation::Greater => (turned(), Relation::Less),
                    Relation::GreaterEqual => (turned(), Relation::LessEqual),
                    other => (pair.to_vec(), *other),
                };
                let operators = vec![operator];
                Expr::Relation { sides, operators }
            };
            pairs.map(single).collect()
        }
        other => vec![other.clone()],
    }
}
