//! Property tests for the equivalence of answers.

use proptest::prelude::*;

use super::{super::shape, compare, parsed, read, same};

/// Formats a polynomial in x and y from its coefficients and exponents.
fn polynomial(terms: &[(i64, i64, i64)]) -> String {
    let terms = terms
        .iter()
        .map(|(c, a, b)| format!("({c})x^{{{a}}}y^{{{b}}}"));
    terms.collect::<Vec<String>>().join("+")
}

fn terms() -> impl Strategy<Value = Vec<(i64, i64, i64)>> {
    prop::collection::vec((-50_i64..50, 0_i64..5, 0_i64..5), 1..8)
}

/// Generates nested answers of every kind.
fn value() -> impl Strategy<Value = String> {
    let leaf = prop_oneof![
        (-20_i64..20).prop_map(|n| n.to_string()),
        (-20_i64..20, 1_i64..9).prop_map(|(a, b)| format!("\\frac{{{a}}}{{{b}}}")),
        (-2000_i64..2000).prop_map(|n| format!("{:.2}", n as f64 / 100.0)),
        prop::sample::select(vec!["\\pi", "e", "i", "x", "y", "z"]).prop_map(str::to_owned),
    ];
    const FORMS: &str = r"(A)+(B); (A)(B); \frac{A}{B}; (A)^{B}; -(A); (A)\%; \sqrt{A}; \sin(A); \ln(A);
        \lfloor A\rfloor; (A)!; \arccos(A); (A, B); [A, B); (A)\pm(B); \{A, B\};
        \{A\}\cup\{B\}; A<B; A=B; \begin{pmatrix}A&B\end{pmatrix}";
    leaf.prop_recursive(4, 24, 2, move |inner| {
        (
            prop::sample::select(FORMS.split(';').map(str::trim).collect::<Vec<_>>()),
            inner.clone(),
            inner,
        )
            .prop_map(|(form, a, b)| form.replace('A', &a).replace('B', &b))
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn a_polynomial_in_any_order((terms, shuffled) in terms().prop_flat_map(|terms| {
        (Just(terms.clone()), Just(terms).prop_shuffle())
    })) {
        prop_assert!(same(&polynomial(&terms), &polynomial(&shuffled)));
    }

    #[test]
    fn a_changed_coefficient_is_noticed(terms in terms(), at in 0_usize..8, by in 1_i64..5) {
        let mut changed = terms.clone();
        let at = at % terms.len();
        changed[at].0 += by;
        prop_assert!(!same(&polynomial(&terms), &polynomial(&changed)));
    }

    #[test]
    fn a_product_is_its_expansion(a in terms(), b in terms()) {
        let product = format!("({})({})", polynomial(&a), polynomial(&b));
        let expanded: Vec<_> = a
            .iter()
            .flat_map(|(c, i, j)| b.iter().map(move |(d, k, l)| (c * d, i + k, j + l)))
            .collect();
        prop_assert!(same(&product, &polynomial(&expanded)));
    }

    #[test]
    fn equations_scale(terms in terms(), by in 1_i64..9, minus in any::<bool>()) {
        let side = format!("{}+w", polynomial(&terms));
        let scaled = format!("({})({side})", if minus { -by } else { by });
        let is = |operator: &str| same(&format!("{side}{operator}0"), &format!("{scaled}{operator}0"));
        prop_assert!(is("="));
        prop_assert_eq!(is("<"), !minus);
    }

    #[test]
    fn a_union_is_the_same_in_any_order_and_with_its_overlaps(
        ends in prop::collection::vec((-9_i64..9, 1_i64..6, 0_usize..4), 1..5)
            .prop_flat_map(|ends| (Just(ends.clone()), Just(ends).prop_shuffle()))
    ) {
        let whole = |ends: &[(i64, i64, usize)]| {
            let interval = |(low, wide, at): &(i64, i64, usize)| {
                let (open, close) = [('(', ')'), ('(', ']'), ('[', ')'), ('[', ']')][*at];
                format!("{open}{low}, {}{close}", low + wide)
            };
            ends.iter().map(interval).collect::<Vec<String>>().join("\\cup")
        };
        let (one, other) = (whole(&ends.0), whole(&ends.1));
        prop_assert!(same(&one, &other));
        let again = format!("{other}\\cup{}", whole(&ends.0[..1]));
        prop_assert!(same(&one, &again));
        let (low, wide, _) = ends.0[0];
        let hole = format!("({other})\\setminus\\{{\\frac{{{}}}{{2}}\\}}", 2 * low + wide);
        prop_assert!(!same(&one, &hole));
    }

    #[test]
    fn surds_multiply_out(a in 1_i64..60, b in 1_i64..60, c in -9_i64..9, e in -9_i64..9) {
        let product = format!("(({c})\\sqrt{{{a}}}+\\sqrt{{{b}}})(({e})\\sqrt{{{b}}}+\\sqrt{{{a}}})");
        let expanded = format!("({})\\sqrt{{{}}}+({})", c * e + 1, a * b, c * a + e * b);
        prop_assert!(same(&product, &expanded));
    }

    #[test]
    fn the_result_is_the_same_both_ways_and_never_panics(a in value(), b in value()) {
        prop_assume!(parsed(&a).is_ok() && parsed(&b).is_ok());
        let (one, other) = (compare(&a, &b, 300_000), compare(&b, &a, 300_000));
        let scalars = [&a, &b].into_iter().all(|text| shape::is_scalar(&read(text)));
        if scalars && one.is_ok() && other.is_ok() {
            prop_assert_eq!(one, other);
        }
        prop_assert_eq!(compare(&a, &a, 300_000), Ok(true));
    }
}
