//! Compares expressions by evaluating them at random points. They differ if any difference exceeds
//! its error bound, and are equal if they agree at several points.

use super::{
    BigRational, CompareError, Expr, Fuel, Function, Result,
    evaluate::{Evaluator, Number, SamplePoint},
    shape,
};
use std::cmp::Ordering;

/// The number of points at which two expressions must agree to be considered equal.
const ENOUGH: usize = 3;
/// The ranges from which variables are sampled. They cover three orders of magnitude and include
/// negative values.
const POINTS: [SamplePoint; 6] = [
    SamplePoint::Between(1, 4),
    SamplePoint::Between(-3, 3),
    SamplePoint::Between(4, 30),
    SamplePoint::Between(0, 1),
    SamplePoint::Between(-4, 3),
    SamplePoint::Between(1, 5),
];

/// Returns whether two expressions agree at all sample points where both are defined. There must be
/// at least one such point.
pub(super) fn same(one: &Expr, other: &Expr, fuel: &mut Fuel) -> Result<bool> {
    let (same, has_odd_root) = agree_at_sample_points(one, other, false, fuel)?;
    // Retry with real odd roots, where ∛−8 is −2.
    Ok(same || has_odd_root && agree_at_sample_points(one, other, true, fuel)?.0)
}

/// Evaluates both expressions at the sample points. Returns whether their values agree, and whether
/// an odd root of a negative number occurred.
fn agree_at_sample_points(
    one: &Expr,
    other: &Expr,
    real_roots: bool,
    fuel: &mut Fuel,
) -> Result<(bool, bool)> {
    let constant = shape::is_constant(one) && shape::is_constant(other);
    let is_pieced = has_pieces(one) || has_pieces(other);
    let enough = if is_pieced { 2 * ENOUGH } else { ENOUGH };
    let mut points = points(one, other);
    if constant {
        points.truncate(1);
    }
    // `direct` collects the results at sample points where all intermediate values were real, and
    // `detours` the results where some were complex. Branch cuts can break identities that hold for
    // real numbers, so `detours` is used only if `direct` is empty, and it excludes sample ranges
    // with negative values.
    let (mut direct, mut detours) = (Vec::new(), Vec::new());
    let (mut has_odd_root, mut too_large) = (false, false);
    for point in points {
        let mut evaluator = Evaluator::new(point, fuel);
        evaluator.real_roots = real_roots;
        let values = (evaluator.value(one), evaluator.value(other));
        has_odd_root |= evaluator.odd_root;
        let same = match values {
            (Ok(one), Ok(other)) => evaluator.same(&one, &other),
            (one, other) => Err(one
                .err()
                .max(other.err())
                .unwrap_or(CompareError::Undefined)),
        };
        match same {
            Ok(Some(same)) if constant || !evaluator.left_reals => direct.push(same),
            Ok(Some(same)) if !is_signed(point) => detours.push(same),
            Ok(_) | Err(CompareError::Undefined) => {}
            Err(CompareError::TooLarge) => too_large = true,
            Err(stop) => return Err(stop),
        }
        if direct.len() >= enough || direct.contains(&false) {
            break;
        }
    }
    let all = if direct.is_empty() { detours } else { direct };
    if all.is_empty() && too_large {
        return Err(CompareError::TooLarge);
    }
    Ok((!all.is_empty() && !all.contains(&false), has_odd_root))
}

/// Chooses the sample points. They are integers if there is a factorial of a variable.
fn points(reference: &Expr, answer: &Expr) -> Vec<SamplePoint> {
    let counts = |node: &Expr| match node {
        Expr::Call(Function::Factorial | Function::DoubleFactorial | Function::Binomial, items) => {
            items.iter().any(|item| !shape::is_constant(item))
        }
        _ => false,
    };
    if shape::any(reference, &counts) || shape::any(answer, &counts) {
        // Small values come first, because a large factorial would hide small differences.
        return (0..8).map(|at| SamplePoint::Whole(5 + 6 * at)).collect();
    }
    POINTS.to_vec()
}

fn is_signed(point: SamplePoint) -> bool {
    matches!(point, SamplePoint::Between(..0, _))
}

/// Returns whether the expression may be a piecewise function.
fn has_pieces(expression: &Expr) -> bool {
    use Function::{Abs, Ceil, Floor, Gcd, Lcm, Max, Min, Mod, Root};
    let pieced = [Abs, Root, Floor, Ceil, Min, Max, Mod, Gcd, Lcm];
    let is_pieced = |node: &Expr| matches!(node, Expr::Call(own, _) if pieced.contains(own));
    shape::any(expression, &is_pieced)
}

/// Evaluates a constant expression. Returns `None` if it is undefined.
pub(super) fn constant(constant: &Expr, fuel: &mut Fuel) -> Result<Option<Number>> {
    for real_roots in [false, true] {
        let mut evaluator = Evaluator::new(POINTS[0], fuel);
        evaluator.real_roots = real_roots;
        match evaluator.value(constant) {
            Ok(value) if value.is_real() || !evaluator.odd_root => return Ok(Some(value)),
            Ok(_) => {}
            Err(CompareError::Undefined) => return Ok(None),
            Err(stop) => return Err(stop),
        }
    }
    Ok(None)
}

/// Approximates a real constant by a rational. Returns `None` if it is undefined or not real.
pub(super) fn real(expression: &Expr, fuel: &mut Fuel) -> Result<Option<BigRational>> {
    Ok(match constant(expression, fuel)? {
        Some(Number::Exact(value)) => Some(value),
        Some(Number::Near(value)) => value.to_rational(),
        None => None,
    })
}

/// If `one` is a non-zero constant multiple of `other`, returns the sign of that constant.
pub(super) fn sign_of_ratio(one: Expr, other: Expr, fuel: &mut Fuel) -> Result<Option<Ordering>> {
    let ratio = Expr::Quotient(Box::new(one), Box::new(other));
    let mut first: Option<Number> = None;
    let mut agreements = 0;
    for point in points(&ratio, &ratio) {
        let mut evaluator = Evaluator::new(point, fuel);
        let value = match evaluator.value(&ratio) {
            Err(stop @ CompareError::OutOfFuel(_)) => return Err(stop),
            Ok(value) if !(evaluator.left_reals && is_signed(point)) => value,
            _ => continue,
        };
        match &first {
            None => first = Some(value),
            Some(before) => match evaluator.same(before, &value)? {
                Some(true) => agreements += 1,
                Some(false) => return Ok(None),
                None => {}
            },
        }
    }
    let sign = first.map(|value| value.sign());
    Ok(sign.filter(|sign| agreements > 0 && sign.is_ne()))
}
