//! Compares matrices entry by entry, after evaluating their sums and products.

use super::{BigRational, CompareError, Comparer, Expr, Result, rational, shape, try_all};
use num_traits::ToPrimitive;

/// `ENTRIES` is the maximum number of entries in a matrix that is multiplied, and `POWER` is the
/// largest exponent of a matrix power.
const ENTRIES: usize = 64;
const POWER: u32 = 8;

type Rows = Vec<Vec<Expr>>;
/// The result of evaluating a matrix expression. The error is [`CompareError::Undefined`] if the
/// expression is not a matrix or is too large.
type Matrix = Result<Rows>;

pub(super) fn has_matrix(expression: &Expr) -> bool {
    shape::any(expression, &|node| matches!(node, Expr::Matrix(_)))
}

impl Comparer<'_> {
    /// A matrix only equals a matrix, as in math-verify: a column vector doesn't match a point.
    pub(super) fn matrices(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        match (self.rows(reference), self.rows(answer)) {
            (Ok(ours), Ok(theirs)) if ours.len() == theirs.len() => {
                try_all(ours.iter().zip(&theirs), |(a, b)| self.in_order(a, b))
            }
            (Err(stop @ CompareError::OutOfFuel(_)), _)
            | (_, Err(stop @ CompareError::OutOfFuel(_))) => Err(stop),
            _ => Ok(false),
        }
    }

    fn rows(&mut self, expression: &Expr) -> Matrix {
        self.fuel.spend(1)?;
        let times = |factor: Expr, matrix: &Expr| Expr::Product(vec![factor, matrix.clone()]);
        match expression {
            Expr::Matrix(rows) => Ok(rows.clone()),
            Expr::Negated(inner) => self.rows(&times(Expr::integer(-1), inner)),
            Expr::Quotient(above, below) if !has_matrix(below) => {
                let factor = Expr::Quotient(Box::new(Expr::integer(1)), below.clone());
                self.rows(&times(factor, above))
            }
            Expr::Power(base, exponent) => {
                let exponent = rational(exponent, self.fuel)?.filter(BigRational::is_integer);
                match exponent.and_then(|times| times.numer().to_u32()) {
                    Some(times @ 1..=POWER) => {
                        self.rows(&Expr::Product(vec![(**base).clone(); times as usize]))
                    }
                    _ => Err(CompareError::Undefined),
                }
            }
            Expr::Sum(items) => self.joined(items, Self::sum),
            Expr::Product(items) => {
                let (matrices, factors): (Vec<&Expr>, Vec<&Expr>) =
                    items.iter().partition(|item| has_matrix(item));
                let mut rows = self.joined(matrices, Self::product)?;
                if factors.is_empty() {
                    return Ok(rows);
                }
                for entry in rows.iter_mut().flatten() {
                    let factors = factors.iter().copied().chain([&*entry]).cloned();
                    *entry = Expr::Product(factors.collect());
                }
                Ok(rows)
            }
            _ => Err(CompareError::Undefined),
        }
    }

    fn joined<'e>(
        &mut self,
        items: impl IntoIterator<Item = &'e Expr>,
        join: fn(&mut Self, &Rows, &Rows) -> Matrix,
    ) -> Matrix {
        let mut items = items.into_iter();
        let first = self.rows(items.next().ok_or(CompareError::Undefined)?)?;
        items.try_fold(first, |total, item| {
            let rows = self.rows(item)?;
            join(self, &total, &rows)
        })
    }

    fn sum(&mut self, left: &Rows, right: &Rows) -> Matrix {
        let widths = |rows: &Rows| rows.iter().map(Vec::len).collect::<Vec<usize>>();
        let entry = |(a, b): (&Expr, &Expr)| Expr::Sum(vec![a.clone(), b.clone()]);
        let row = |(a, b): (&Vec<Expr>, &Vec<Expr>)| a.iter().zip(b).map(entry).collect();
        if widths(left) != widths(right) {
            return Err(CompareError::Undefined);
        }
        Ok(left.iter().zip(right).map(row).collect())
    }

    fn product(&mut self, left: &Rows, right: &Rows) -> Matrix {
        let (inner, width) = (right.len(), right.first().map_or(0, Vec::len));
        let fits = left.iter().all(|row| row.len() == inner);
        if !fits || inner * left.len().max(width) > ENTRIES {
            return Err(CompareError::Undefined);
        }
        self.fuel.spend((left.len() * inner * width) as u64 * 8)?;
        let mut rows = Vec::with_capacity(left.len());
        for row in left {
            let mut entries = Vec::with_capacity(width);
            for column in 0..width {
                let term = |(a, below): (&Expr, &Vec<Expr>)| {
                    Some(Expr::Product(vec![a.clone(), below.get(column)?.clone()]))
                };
                let entry = Expr::Sum(row.iter().zip(right).filter_map(term).collect());
                // Deduct the copied nodes from the work budget, and evaluate numeric entries now,
                // so that the expression tree of a matrix power stays small.
                shape::deeper_than(&entry, usize::MAX, self.fuel)?;
                let value = rational(&entry, self.fuel)?;
                entries.push(value.map_or(entry, Expr::Number));
            }
            rows.push(entries);
        }
        Ok(rows)
    }
}
