//! Tests the verifier on generated reference answers and on those of real datasets. For each
//! reference answer, a verbatim copy and equivalent spellings must be accepted, and incorrect
//! variants must be rejected.
//!
//! `TINA_DATA=FOLDER cargo test -p tina-verifier references:: -- --ignored --nocapture` reads every
//! JSON Lines file with an `answer` field in a directory. For each file it prints how many repeated
//! and rewritten answers are accepted, how many incorrect answers are rejected, and the first
//! failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Instant,
};

use tina_verifier::{ReferenceAnswer, ReferenceAnswerKind, Verification};

/// The minimum verifier accuracy on each file, for repeated, rewritten and incorrect answers.
const LEAST: [f64; 3] = [0.99, 0.98, 0.98];
/// The number of failures that are printed per file and category.
const SHOWN: usize = 8;

/// The values for the placeholders in [`LISTS`].
const PARTS: [(&str, &str); 8] = [
    ("%f", "Ann|John|Mary|Jean-Luc|Dr.|T. S.|B. D.|Zoë|Will|Ida"),
    (
        "%l",
        "Kennedy|No|Ward|van der Berg|O'Neil|Good|Summer|Young|Or|McBee|Hope",
    ),
    (
        "%t",
        "Men|of Summer|or Nothing|and Sons|but Happy|(Remix)|as It Is|Who?|vs. Evil|in Paris",
    ),
    (
        "%p",
        "Paris|St. Louis|Mt. Airy|San José|Washington, D.C.|Ohio|Bath|the U.S.",
    ),
    ("%m", "March|May|June|August|December"),
    ("%u", "N|J|W|V|A|K|kPa|°C|mol|km/h|m/s^2|\\Omega|MB"),
    ("%v", "x|y|items|user_id|a[0]|None"),
    ("%d", "0|1|2|3|4|5|6|7|8|9"),
];

/// Templates for reference answers, with one category per line.
const LISTS: &str = r#"%f %l; %f F. %l; the %l Prize; %f %l (1%d%d%d); %f %l as %f %l
The %l %t; %d%d %l %t; To Be %l %t; A %l %t; %l, %t
%d %m 19%d%d; %m %d, 18%d%d; %m 20%d%d; 19%d%d-%d%d; 1%d%d%d–1%d%d%d; 2%d %m 19%d%d UTC; early 1%d%d%d
%d-%d; %d%d–%d%d; %d-%d, %d-%d; %d-%d-%d-%d; %d to %d%; 10%d-11%d minutes
%p, %p; Route %d%d%d; 1%d %l Street; 2%dB %l Road; 0%d%d%d%d; Area %d%d; the %l in %p
%d%d %u; %d.%d %u
%v.append(%d); %v[%d:1%d]; %v**%d + %d; f(%v, %d); %v == %d; 0xe%d%d%d; if %v: return %d; "%v, %d"; lambda: %v * %d
%d %d %d|%d %d %d|%d %d %d; %d %d|%d %d; _ Q _ %d|Q _ _ %d; move %d to %v|move %d to %v
{"name": "%f %l", "age": %d}; ["%v", "%l", "%l"]; {"%v": [%d, %d], "b": {"c": %d}}; ["%f %l", "%v"]
A%d; -%d%d; %d%d/7; %d\sqrt{%d}; x^%d+%d; (%d, %d%d); %d%%; \frac{%d}{1%d}"#;

/// The number of reference answers generated per category. `MAX_WRONG` is the tolerated error rate.
const MADE: usize = 400;
const MAX_WRONG: f64 = 1.0 / 500.0;

#[test]
fn a_reference_answer_matches_itself_and_no_other_of_its_category() {
    let mut state = 5_u64;
    let mut random = |below: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) as usize % below
    };
    let mut tally = Tally::default();
    for list in LISTS.lines() {
        let forms: Vec<&str> = list.split("; ").collect();
        let mut made = |form: &str| {
            let mut reference = form.replace('|', "\n");
            for (mark, words) in PARTS {
                let words: Vec<&str> = words.split('|').collect();
                while reference.contains(mark) {
                    reference = reference.replacen(mark, words[random(words.len())], 1);
                }
            }
            reference
        };
        let references: BTreeSet<String> =
            (0..MADE).map(|at| made(forms[at % forms.len()])).collect();
        let references: Vec<String> = references.into_iter().collect();
        for (at, text) in references.iter().enumerate() {
            let reference = ReferenceAnswer::read(text);
            let other = &references[(at + references.len() / 2) % references.len()];
            for (said, correct) in [(text, true), (other, false)] {
                for frame in [
                    "_",
                    "The answer is _.",
                    "It is _.",
                    "<answer>_</answer>",
                    "\\boxed{_}",
                ] {
                    let answer = frame.replacen('_', said, 1);
                    tally.count(
                        &reference,
                        &answer,
                        &reference.verify(&answer, None),
                        correct,
                    );
                }
            }
        }
    }
    let wrong = tally.wrong.len() as f64 / tally.all as f64;
    assert!(
        wrong <= MAX_WRONG,
        "{wrong} of {}: {:#?}",
        tally.all,
        tally.wrong
    );
}

#[test]
#[ignore = "needs datasets in TINA_DATA, which `.ci/nightly verifier` generates"]
fn reference_answers_of_a_folder() {
    let folder = std::env::var("TINA_DATA").expect("TINA_DATA names a folder");
    let shown = std::env::var("TINA_SHOWN").map_or(SHOWN, |shown| shown.parse().unwrap());
    let mut files: Vec<_> = fs::read_dir(folder)
        .unwrap()
        .map(|f| f.unwrap().path())
        .collect();
    files.retain(|path| path.extension().is_some_and(|end| end == "jsonl"));
    files.sort();
    assert!(!files.is_empty(), "TINA_DATA has no .jsonl file");
    let mut failed = Vec::new();
    for path in files {
        let name = path.file_stem().unwrap().display().to_string();
        let [mut repeated, mut otherwise, mut changed] = [(); 3].map(|()| Tally::default());
        let mut seconds = 0.0;
        let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
        for line in fs::read_to_string(&path).unwrap().lines() {
            let row: serde_json::Value = serde_json::from_str(line).unwrap();
            let answer = row["answer"].as_str().unwrap();
            let reference = ReferenceAnswer::read(answer);
            *kinds.entry(reference.kind().to_string()).or_default() += 1;
            // Put the answer after a worked solution, as models do.
            let solution = row["solution"].as_str().unwrap_or_default();
            let start = Instant::now();
            let text = format!("{solution}\n\nThe final answer is $\\boxed{{{answer}}}$.");
            let verification = reference.verify(&text, row["problem"].as_str());
            seconds += start.elapsed().as_secs_f64();
            repeated.count(&reference, answer, &verification, true);
            for text in written_otherwise(answer, reference.kind()) {
                otherwise.verify(&reference, &text, true);
            }
            for text in made_wrong(answer, reference.kind()) {
                changed.verify(&reference, &text, false);
            }
        }
        let rate = repeated.all as f64 / seconds;
        println!("{name}: {kinds:?}, {rate:.0} verifications/s");
        let all = [
            ("repeated", repeated),
            ("otherwise", otherwise),
            ("changed", changed),
        ];
        for ((sort, tally), least) in all.into_iter().zip(LEAST) {
            let share = 1.0 - tally.wrong.len() as f64 / tally.all.max(1) as f64;
            println!("  {sort}: {:.2} % of {}", 100.0 * share, tally.all);
            tally
                .wrong
                .iter()
                .take(shown)
                .for_each(|wrong| println!("    {wrong}"));
            if share < least {
                failed.push(format!("{name}, {sort}: {:.2} %", 100.0 * share));
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[derive(Default)]
struct Tally {
    all: usize,
    wrong: Vec<String>,
}

impl Tally {
    fn verify(&mut self, reference: &ReferenceAnswer, answer: &str, correct: bool) {
        let verification = reference.verify(&format!("So it is $\\boxed{{{answer}}}$."), None);
        self.count(reference, answer, &verification, correct);
    }

    fn count(
        &mut self,
        reference: &ReferenceAnswer,
        answer: &str,
        verification: &Verification,
        correct: bool,
    ) {
        self.all += 1;
        if verification.outcome.is_correct() != Some(correct) {
            let reason = verification.outcome.reason().unwrap_or_default();
            self.wrong.push(format!(
                "{} ({}) | {answer} | {reason}",
                reference.text(),
                reference.kind()
            ));
        }
    }
}

/// Returns equivalent spellings of an answer.
fn written_otherwise(answer: &str, kind: &ReferenceAnswerKind) -> Vec<String> {
    let mut all = vec![
        answer.replace("\\frac", "\\dfrac"),
        answer.replace("\\left", "").replace("\\right", ""),
        answer
            .replace('+', " + ")
            .replace('=', " = ")
            .replace("\\cdot", "\\times "),
        format!("\\text{{Answer: }} {answer}"),
    ];
    if *kind == ReferenceAnswerKind::Expression
        && let Some((first, second)) = answer.split_once('+')
        && !answer.contains(['(', '{', '[', '-', '='])
    {
        all.push(format!("{}+{}", second.trim(), first.trim()));
    }
    if let Some(fraction) = answer.strip_prefix("\\frac{")
        && let Some((above, below)) = fraction.strip_suffix('}').and_then(|f| f.split_once("}{"))
        && let (Ok(above), Ok(below)) = (above.parse::<i64>(), below.parse::<i64>())
        && [1, 2, 4, 5, 8, 10, 16, 20, 25, 40, 50, 100].contains(&below)
    {
        all.push((above as f64 / below as f64).to_string());
        all.push(format!("{above}/{below}"));
    }
    all.retain(|text| text != answer);
    all.dedup();
    all
}

/// Returns incorrect variants of an answer, with a different digit, sign, order or unit of time.
fn made_wrong(answer: &str, kind: &ReferenceAnswerKind) -> Vec<String> {
    let mut all = Vec::new();
    if let Some(at) = answer.rfind(|c: char| c.is_ascii_digit()) {
        let digit = answer.as_bytes()[at] - b'0';
        all.push(format!(
            "{}{}{}",
            &answer[..at],
            (digit + 1) % 10,
            &answer[at + 1..]
        ));
    }
    let signed = matches!(
        kind,
        ReferenceAnswerKind::Number | ReferenceAnswerKind::Expression
    );
    match answer.strip_prefix('-') {
        Some(rest) if signed && !rest.contains(['+', '-']) => all.push(rest.to_owned()),
        None if signed
            && answer.starts_with(|c: char| c.is_ascii_digit() && c != '0')
            && !answer.contains(['+', '-', ' ']) =>
        {
            all.push(format!("-{answer}"))
        }
        _ => {}
    }
    if *kind == ReferenceAnswerKind::Point
        && let Some(items) = answer
            .strip_prefix('(')
            .and_then(|rest| rest.strip_suffix(')'))
        && !items.contains(['(', '{'])
    {
        let mut turned: Vec<&str> = items.split(',').map(str::trim).collect();
        turned.reverse();
        if turned.join(",") != items.replace(' ', "") {
            all.push(format!("({})", turned.join(",")));
        }
    }
    for (one, other) in [
        ("a.m.", "p.m."),
        ("p.m.", "a.m."),
        ("hours", "minutes"),
        ("minutes", "hours"),
        ("days", "weeks"),
        ("seconds", "minutes"),
    ] {
        if answer.contains(one) {
            all.push(answer.replacen(one, other, 1));
        }
    }
    if *kind == ReferenceAnswerKind::Text
        && answer.len() > 2
        && answer.bytes().all(|b| b.is_ascii_uppercase())
    {
        let turned: String = answer.chars().rev().collect();
        if turned != answer {
            all.push(turned);
        }
    }
    all
}
