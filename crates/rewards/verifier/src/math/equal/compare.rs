//! Compares two answers by their kinds: numbers, sets, relations, matrices.

use super::{
    Comparer, Expr, Relation, Result, line,
    matrix::has_matrix,
    shape::{self, equation},
};

impl Comparer<'_> {
    /// Returns whether two answers of any kind are equivalent.
    pub(super) fn answers(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        self.fuel.spend(4)?;
        if reference == answer {
            return Ok(true);
        }
        // Fast path: most answers are plain numbers.
        if let (Expr::Number(a), Expr::Number(b)) = (reference, answer) {
            return Ok(a == b);
        }
        if let Some(reference) = prepared(reference) {
            return self.answers(&reference, answer);
        }
        if let Some(answer) = prepared(answer) {
            return self.answers(reference, &answer);
        }
        let values = match (equation(reference), equation(answer)) {
            (Some(reference), Some(answer)) => return self.equations(reference, answer),
            (None, None) => return self.values(reference, answer),
            (None, Some(sides)) => value(sides).map(|value| (reference, value)),
            // `x = 4` matches `4`, but `2x + z = 4` does not.
            (Some(sides), None) => assignment(sides).map(|(_, value)| (value, answer)),
        };
        values.map_or(Ok(false), |(reference, answer)| {
            self.answers(reference, answer)
        })
    }

    /// Compares two answers of which neither is an equation.
    fn values(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        if shape::is_inequality(reference) || shape::is_inequality(answer) {
            return self.inequalities(reference, answer);
        }
        if has_matrix(reference) || has_matrix(answer) {
            return self.matrices(reference, answer);
        }
        if !line::is_number(reference) || !line::is_number(answer) {
            return self.lists(reference, answer);
        }
        self.scalars(reference, answer)
    }
}

/// Expands `(x, y) = (1, 2)` into `x = 1`, `y = 2`, or else applies [`shape::prepared`].
fn prepared(expression: &Expr) -> Option<Expr> {
    if let Some((Expr::Delimited { items: names, .. }, Expr::Delimited { items: values, .. })) =
        equation(expression).and_then(assignment)
        && names.len() == values.len()
    {
        let equal = |(name, value): (&Expr, &Expr)| Expr::Relation {
            sides: vec![name.clone(), value.clone()],
            operators: vec![Relation::Equal],
        };
        return Some(Expr::Set(names.iter().zip(values).map(equal).collect()));
    }
    shape::prepared(expression)
}

/// Returns the name and the value if an equation assigns a value to a name.
pub(super) fn assignment(sides: &[Expr]) -> Option<(&Expr, &Expr)> {
    match sides {
        [name, .., value] if shape::is_name(name) => Some((name, value)),
        _ => None,
    }
}

/// Returns the value that an equation assigns to a variable or to a constant expression. Both `x =
/// 5` and `5 = x` give 5, but `x + 1 = 4` gives `None`.
fn value(sides: &[Expr]) -> Option<&Expr> {
    match sides {
        [value, name] if shape::is_name(name) && shape::is_constant(value) => Some(value),
        [first, .., value] if shape::is_name(first) || shape::is_constant(first) => Some(value),
        _ => None,
    }
}
