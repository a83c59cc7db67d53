//! Property tests that must hold for any input.

use std::time::Duration;

use proptest::{collection::vec, prelude::*, sample::select};
use tina_verifier::{MathConfig, ReferenceAnswer, VerifyOutcome};

/// Fragments of answers and prose, from which random inputs are built. Fragments that contain
/// whitespace are in [`SPACED`].
const FRAGMENTS: &str = r##"$ $$ \[ \] \( \) \boxed{ \fbox{ } { \{ \} 0 1 7 -3 1,234 0.5 .5 5. 9^{9^{9^9}} 1e9999 10^{100} 99!!
\frac \frac{1}{2} \frac12 \dfrac \sqrt \sqrt[3] \binom ^ _ + - * / \cdot \times \div \pm = < \le \in
\cup \cap \setminus ( ) [ ] \left( \right] | \lfloor \rceil , ; : ! % \% ' x y n i e \pi \infty
\alpha \theta \sin \log_ \ln \text{ \text{cm} \mathrm{ \begin{pmatrix} \end{pmatrix} \begin{cases}
\end{cases} & \\ \sum_ \int \lim \overline{ ^\circ ° π √ ½ × − ∞ ≤ ∪ é east A percent # ~ && 𝟙"##;
const SPACED: &str = " |\n|\u{a0}| and | or |Answer: |The final answer is | I hope|\u{0}|\u{feff}";

fn text() -> impl Strategy<Value = String> {
    let fragments: Vec<&str> = FRAGMENTS
        .split_whitespace()
        .chain(SPACED.split('|'))
        .collect();
    vec(select(fragments), 0..40).prop_map(|fragments| fragments.concat())
}

/// Reference answers of every kind, including malformed ones.
const REFERENCES: &str = r"42|-3.5|2,5|\frac{1}{2}|5 cm|25\%|x^2+1|xy|n|\pi|1, 2, 3|(2, 3)|[0, 1)|x > 3|y = 2x|B|b|(C) Paris|
D) 7|no|True|hot|it|Ann and Bob|3:30 PM|3:4|2024-03-15|July 4|19th century|C++|=|O(n log n)|{'a': 1}|[]|10.0.0.1|
#FF0000|/usr/bin|Fe^{3+}|(A) and (B)|x > 3 or|12 Main St.|北京|😀||?|\frac{|3 +|...|<";

/// Words that occur in no reference answer.
const WORDS: &str = "bananas like likes river green slowly walked under Java Hello they was is the of very so because \
    idea without any doubt good bad";

/// Generates prose that is unrelated to the reference answers.
fn prose() -> impl Strategy<Value = String> {
    let word = (
        select(WORDS.split_whitespace().collect::<Vec<_>>()),
        select(&[" ", " ", " ", ", ", ". ", "! ", "\n", ": ", " (", ") "]),
    );
    vec(word, 1..20).prop_map(|words| words.iter().flat_map(|(word, end)| [*word, *end]).collect())
}

/// Generates simple values in several notations.
fn value() -> impl Strategy<Value = String> {
    let number = (-99_i32..100, 1_i32..50);
    prop_oneof![
        number.clone().prop_map(|(a, _)| a.to_string()),
        number
            .clone()
            .prop_map(|(a, b)| format!("\\frac{{{a}}}{{{b}}}")),
        number.clone().prop_map(|(a, b)| format!("{a}/{b}")),
        number
            .clone()
            .prop_map(|(a, b)| format!("{a}\\sqrt{{{b}}}")),
        number
            .clone()
            .prop_map(|(a, b)| format!("\\sqrt{{{}}}", a * a * b)),
        number.clone().prop_map(|(a, b)| format!("{a}+{b}\\pi")),
        number.clone().prop_map(|(a, b)| format!("{a}.{b}")),
        number
            .clone()
            .prop_map(|(a, b)| format!("2^{{{}}}{a:+}", b % 9)),
        number.prop_map(|(a, b)| format!("{a}-{b}i")),
    ]
}

/// Returns the CPU time that this thread has used. Unlike wall time, it doesn't grow while other
/// programs have the CPU.
#[allow(unsafe_code, reason = "std has no clock for CPU time")]
fn thread_cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer refers to a valid `timespec`, and the call writes to nothing else.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    assert_eq!(status, 0, "the thread's CPU clock is unavailable");
    Duration::new(
        time.tv_sec.try_into().unwrap(),
        time.tv_nsec.try_into().unwrap(),
    )
}

/// Asserts that each verifier decides within a limit of CPU time.
fn bounded(reference: &str, completion: &str) {
    // The limit is generous, because tests are barely optimised.
    const LIMIT: Duration = Duration::from_secs(2);

    let start = thread_cpu_time();
    ReferenceAnswer::read(reference).verify(completion, Some(completion));
    let used = thread_cpu_time() - start;
    assert!(used < LIMIT, "{used:?} for {reference} {completion}");

    for config in [MathConfig::math_verify(), MathConfig::tina()] {
        let start = thread_cpu_time();
        config.verify(reference, completion);
        let used = thread_cpu_time() - start;
        assert!(used < LIMIT, "{used:?} for {reference} {completion}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn any_text_is_verified_in_time(reference in text(), completion in text()) {
        bounded(&reference, &completion);
        bounded(&format!("${reference}$"), &format!("\\boxed{{{completion}}}"));
    }

    #[test]
    fn any_characters_are_verified_in_time(reference in any::<String>(), completion in any::<String>()) {
        bounded(&reference, &completion);
        bounded(&format!("${reference}$"), &format!("\\boxed{{{completion}}}"));
    }

    #[test]
    fn an_unrelated_text_is_never_correct(
        known in select(REFERENCES.split('|').collect::<Vec<_>>()),
        any in text(),
        prose in prose(),
        question in proptest::option::of(prose()),
    ) {
        for reference in [known, &any] {
            for completion in [prose.clone(), format!("\\boxed{{{prose}}}"), format!("Answer: {prose}")] {
                let verification = ReferenceAnswer::read(reference).verify(&completion, question.as_deref());
                prop_assert_ne!(verification.outcome, VerifyOutcome::Equal, "{} {}", reference, completion);
            }
        }
    }

    #[test]
    fn a_value_equals_itself(a in value()) {
        let verification = MathConfig::math_verify().verify(&format!("${a}$"), &format!("\\boxed{{{a} + 0}}"));
        prop_assert_eq!(verification.outcome, VerifyOutcome::Equal);
    }

    #[test]
    fn values_are_equal_both_ways(a in value(), b in value()) {
        let config = MathConfig::math_verify();
        let [one, other] = [(&a, &b), (&b, &a)].map(|(reference, answer)| {
            config.verify(&format!("${reference}$"), &format!("\\boxed{{{answer}}}")).outcome.is_correct()
        });
        prop_assert_eq!(one, other);
    }
}

#[test]
fn long_texts_cost_linear_time() {
    // Long repetitions of each string below would take quadratic time if the verifier scanned ahead
    // from every position.
    for unit in [
        "$",
        "$x",
        "\\[",
        "\\( ",
        "\\boxed{",
        "answer ",
        "final answer ",
        "1 ",
        "1+",
        "=1 ",
        "{",
        " [",
        "1,000",
        "-\\frac{1",
        "answer:=",
        "\\boxed{1}, ",
    ] {
        let text = unit.repeat(100_000 / unit.len());
        bounded("$1$", &text);
        bounded(&text, "\\boxed{1}");
    }
}

#[test]
fn huge_powers_and_factorials_are_verified_in_bounded_time() {
    for tower in [
        "9^{9^{9^9}}",
        "2003^{2002^{2001}}",
        "(10^{10})!",
        "((99!)!)!",
        "\\binom{10^{9}}{10^{8}}",
    ] {
        bounded(&format!("${tower}$"), &format!("\\boxed{{{tower}+1}}"));
    }
}
