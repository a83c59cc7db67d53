//! Structural queries on expression trees, and rewrites that need no evaluation: `±` expands to two
//! answers, and a chain is cut at `≈`.

use super::{Constant, Expr, Fuel, Function, OutOfFuel, Relation, try_any};

/// Collects the direct children of an expression, as shared or mutable references.
macro_rules! parts {
    ($expression:expr, $iter:ident, $inner:ident) => {
        match $expression {
            Expr::Number(_)
            | Expr::Decimal(_)
            | Expr::Constant(_)
            | Expr::Symbol(_)
            | Expr::Text(_) => Vec::new(),
            Expr::Sum(items)
            | Expr::Product(items)
            | Expr::Call(_, items)
            | Expr::Set(items)
            | Expr::Delimited { items, .. }
            | Expr::SetOperation(_, items)
            | Expr::And(items)
            | Expr::Or(items)
            | Expr::Relation { sides: items, .. } => items.$iter().collect(),
            Expr::Quotient(left, right)
            | Expr::Power(left, right)
            | Expr::PlusMinus { left, right, .. }
            | Expr::SetBuilder {
                element: left,
                condition: right,
            } => vec![left.$inner(), right.$inner()],
            Expr::Negated(inner) | Expr::Percent(inner) => vec![inner.$inner()],
            Expr::Matrix(rows) => rows.$iter().flatten().collect(),
        }
    };
}

pub(crate) fn children(expression: &Expr) -> Vec<&Expr> {
    parts!(expression, iter, as_ref)
}

pub(super) fn children_mut(expression: &mut Expr) -> Vec<&mut Expr> {
    parts!(expression, iter_mut, as_mut)
}

/// Returns whether a tree is deeper than `levels`. Each visited node is deducted from the work
/// budget (`fuel`).
pub(crate) fn deeper_than(
    expression: &Expr,
    levels: usize,
    fuel: &mut Fuel,
) -> Result<bool, OutOfFuel> {
    fuel.spend(1)?;
    if levels == 0 {
        return Ok(true);
    }
    let parts = children(expression);
    try_any(parts, |part| deeper_than(part, levels - 1, fuel))
}

/// Returns whether any node satisfies the predicate.
pub(crate) fn any(expression: &Expr, predicate: &dyn Fn(&Expr) -> bool) -> bool {
    predicate(expression)
        || children(expression)
            .iter()
            .any(|child| any(child, predicate))
}

/// Returns whether the expression has no variable, named function or text.
pub(crate) fn is_constant(expression: &Expr) -> bool {
    use Expr::{Call, Symbol, Text};
    let varies = |node: &Expr| matches!(node, Symbol(_) | Text(_) | Call(Function::Named, _));
    !any(expression, &varies)
}

/// Returns whether the expression is a decimal literal, possibly with a sign or a percent sign.
pub(super) fn is_decimal(expression: &Expr) -> bool {
    match expression {
        Expr::Decimal(_) => true,
        Expr::Negated(inner) | Expr::Percent(inner) => is_decimal(inner),
        _ => false,
    }
}

/// Returns whether the expression is a single value rather than a list, set, relation or matrix.
pub(super) fn is_scalar(expression: &Expr) -> bool {
    !matches!(
        expression,
        Expr::Set(_)
            | Expr::Delimited { .. }
            | Expr::SetOperation(..)
            | Expr::SetBuilder { .. }
            | Expr::Relation { .. }
            | Expr::And(_)
            | Expr::Or(_)
            | Expr::Matrix(_)
    )
}

/// Returns whether the expression is a name that an equation can assign to, such as `x`, `AB`,
/// `f(x)`, `S_1 : S`, `|AB|` or `(p, q)`.
pub(super) fn is_name(expression: &Expr) -> bool {
    fn no_numbers(expression: &Expr) -> bool {
        match expression {
            Expr::Number(_) | Expr::Decimal(_) | Expr::Percent(_) | Expr::PlusMinus { .. } => false,
            Expr::Call(Function::Named, _) => true,
            other => children(other).into_iter().all(no_numbers),
        }
    }
    !is_constant(expression) && no_numbers(expression)
}

/// Returns all sides if the expression is an equation or a chain of equations.
pub(super) fn equation(expression: &Expr) -> Option<&[Expr]> {
    let equates = |operator| matches!(operator, &Relation::Equal | &Relation::In);
    match expression {
        Expr::Relation { sides, operators } if operators.iter().all(equates) => Some(sides),
        _ => None,
    }
}

/// Returns whether the expression is a relation other than an equation, or several relations joined
/// by "and" or "or".
pub(super) fn is_inequality(expression: &Expr) -> bool {
    match expression {
        Expr::Relation { .. } => equation(expression).is_none(),
        Expr::And(items) | Expr::Or(items) => items
            .iter()
            .all(|item| is_inequality(item) || equation(item).is_some()),
        _ => false,
    }
}

/// Recovers a word that was parsed as multiplied variables, such as `o d d` or `e v e n`.
pub(super) fn word(expression: &Expr) -> Option<String> {
    match expression {
        Expr::Text(text) => Some(text.clone()),
        Expr::Symbol(name) => Some(name.to_lowercase()),
        Expr::Constant(Constant::E) => Some("e".to_owned()),
        Expr::Constant(Constant::I) => Some("i".to_owned()),
        Expr::Constant(Constant::Pi) => Some("pi".to_owned()),
        Expr::Product(items) => items.iter().map(word).collect(),
        _ => None,
    }
}

/// Replaces every occurrence of `part` with `by`.
pub(super) fn replace(expression: &mut Expr, part: &Expr, by: &Expr) {
    if expression == part {
        expression.clone_from(by);
    } else {
        for child in children_mut(expression) {
            replace(child, part, by);
        }
    }
}

/// Resolves every `±` and `∓` to its upper sign if `first` is true, and otherwise to its lower
/// sign.
fn choose_signs(expression: &mut Expr, first: bool) {
    for child in children_mut(expression) {
        choose_signs(child, first);
    }
    if let Expr::PlusMinus {
        left,
        right,
        plus_first,
    } = expression
    {
        let (left, right) = (std::mem::take(&mut **left), std::mem::take(right));
        let plus = *plus_first == first;
        let right = if plus { *right } else { Expr::Negated(right) };
        *expression = Expr::Sum(vec![left, right]);
    }
}

/// Normalizes an answer for comparison: expands `±` into two answers, cuts a chain at its first
/// `≈`, and turns equations joined by "and" or "or" into a set. Returns `None` if nothing changes.
pub(super) fn prepared(expression: &Expr) -> Option<Expr> {
    match expression {
        Expr::Relation { sides, operators } if operators.contains(&Relation::Approximate) => {
            without_approximation(sides, operators)
        }
        Expr::And(items) | Expr::Or(items) if items.iter().all(is_equation_or_system) => {
            Some(Expr::Set(items.clone()))
        }
        Expr::Set(items) => prepared_set(items),
        other if any(other, &|node| matches!(node, Expr::PlusMinus { .. })) => {
            let mut both = [other.clone(), other.clone()];
            choose_signs(&mut both[0], true);
            choose_signs(&mut both[1], false);
            Some(Expr::Set(both.to_vec()))
        }
        _ => None,
    }
}

fn without_approximation(sides: &[Expr], operators: &[Relation]) -> Option<Expr> {
    let at = operators
        .iter()
        .position(|operator| *operator == Relation::Approximate)?;
    Some(match sides.get(..=at)? {
        // `x ≈ 11` means 11.
        [name] if is_name(name) => sides.get(at + 1)?.clone(),
        [value] => value.clone(),
        several => Expr::Relation {
            sides: several.to_vec(),
            operators: operators.get(..at)?.to_vec(),
        },
    })
}

fn is_equation_or_system(expression: &Expr) -> bool {
    if equation(expression).is_some() {
        return true;
    }
    let Expr::And(items) = expression else {
        return false;
    };
    items.iter().all(|item| equation(item).is_some())
}

fn prepared_set(items: &[Expr]) -> Option<Expr> {
    let mut changed = false;
    let mut flat = Vec::with_capacity(items.len() + 1);
    for item in items {
        let Some(normalized) = prepared(item) else {
            flat.push(item.clone());
            continue;
        };
        changed = true;

        // Nested sets are not flattened.
        let is_set = matches!(item, Expr::Set(_) | Expr::And(_));
        match normalized {
            Expr::Set(inner) if !is_set => flat.extend(inner),
            other => flat.push(other),
        }
    }
    changed.then_some(Expr::Set(flat))
}
