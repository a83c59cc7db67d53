//! Tests answer extraction. The expected values come from the `parse` function of math-verify
//! 0.9.0.

use super::*;

/// Returns the candidates of all priorities, in the order in which they are tried.
fn found(text: &str, how: Extraction) -> Vec<(i32, String)> {
    let source = Source::new(text);
    let at = |priority| {
        let finds = source.candidates(&how, priority).into_iter();
        finds.map(move |find| (priority, description(&find)))
    };
    how.priorities().into_iter().flat_map(at).collect()
}

fn description(find: &Candidate<'_>) -> String {
    let sign = |percent: bool| if percent { "%" } else { "" };
    let parts = find.parts.iter();
    let parts = parts.map(|(text, percent)| format!("{text}{}", sign(*percent)));
    parts.collect::<Vec<_>>().join(" & ")
}

fn latex(boxed_priority: Option<i32>, anywhere: bool) -> Extraction {
    let latex = LatexExtraction {
        anywhere,
        boxed_priority,
        ..LatexExtraction::REFERENCE
    };
    Extraction {
        latex: Some(latex),
        typed: false,
        first_only: false,
    }
}

fn first(text: &str, how: Extraction) -> Option<String> {
    found(text, how)
        .into_iter()
        .next()
        .map(|(_, description)| description)
}

#[test]
fn the_most_explicit_words_come_first() {
    let text = "The final answer is $1$. I hope so. Final answer to it is $2$. Answer: $3$, answer $4$, $5$";
    let all = found(text, latex(Some(0), true));
    let asked: Vec<i32> = all.iter().map(|(priority, _)| *priority).collect();
    assert!(asked.is_sorted());
    assert_eq!(all[0], (0, "1".to_owned()));
    assert_eq!(all[1], (50, "2".to_owned()));
    assert!(all.contains(&(100, "3".to_owned())));
    assert!(all.contains(&(200, "4 & 5".to_owned())));
}

#[test]
fn boxed_answers_follow_their_configured_priority() {
    let text = "final answer is $1$, \\boxed{2}";
    let at = |priority| first(text, latex(priority, true)).unwrap();
    assert_eq!(at(Some(0)), "2");
    assert_eq!(at(Some(100)), "1");
    assert_eq!(at(None), "1");
    assert_eq!(first("\\boxed{2}", latex(None, true)), None);
}

#[test]
fn environments_are_found_by_their_delimiters() {
    let kinds = latex(None, true);
    for (text, expected) in [
        ("so $x$.", Some("x")),
        ("so $$x\ny$$.", Some("x\ny")),
        ("so \\[x\ny\\].", Some("x\ny")),
        ("so \\(x\\).", Some("x")),
        ("so [x] it", Some("x")),
        ("so -\\frac{1}{2.5} it", Some("-\\frac{1}{2.5}")),
        // Inline math must close on the same line. Currency signs and escaped signs are not
        // delimiters.
        ("so $x\ny$.", None),
        ("so \\(x\ny\\).", None),
        ("it costs 5$ or 6$", None),
        ("it costs \\$5 or \\$6", None),
        ("$5\\$$", Some("5\\$")),
        ("\\\\[x\\]", None),
        ("f[x]", None),
        ("\\frac{x}{2}", None),
        ("$$", None),
        ("$$$", None),
    ] {
        assert_eq!(first(text, kinds).as_deref(), expected, "{text}");
    }
}

#[test]
fn environments_are_joined_by_words_and_commas() {
    let kinds = latex(None, true);
    for (text, expected) in [
        ("$1$ and $2$", "1 & 2"),
        ("$1$, $2$,or \\(3\\)", "1 & 2 & 3"),
        // A space between the comma and the conjunction is only allowed after "answer".
        ("answer: $1$, $2$, or \\(3\\)", "1 & 2 & 3"),
        ("$1$, $2$, or \\(3\\)", "3"),
        ("$1$,$2$,$3$,$4$,$5$,$6$,$7$", "7"),
        ("$1$ \\% and $2$ percent", "1% & 2%"),
        ("$1$ then $2$", "2"),
    ] {
        assert_eq!(first(text, kinds).as_deref(), Some(expected), "{text}");
    }
}

#[test]
fn boxes_belong_together_by_distance_and_separator() {
    let kinds = latex(Some(0), false);
    for (text, expected) in [
        ("\\boxed{1} \\boxed{2}", "1,2"),
        ("\\boxed{1}, but that was wrong. It is \\boxed{2}", "1,2"),
        ("\\boxed{1} but that was wrong. It is \\boxed{2}", "2"),
        (
            "\\boxed{1}, but that was wrong. It is again \\boxed{1}",
            "1",
        ),
        ("$\\boxed{1}$ but that was wrong. It is $\\boxed{2}$", "2"),
        ("$\\boxed{1}$, $\\boxed{2}$ \\%", "1 & 2%"),
        ("\\boxed{\\frac{1}{2}} in {1}", "\\frac{1}{2}"),
        ("\\boxed{1} \\fbox{2} \\boxed{3}", "1,2,3"),
        ("\\boxed {1} \\fbox{2} \\boxed{3}", "3"),
        ("\\boxed{1} {\\boxed{2", "1"),
    ] {
        assert_eq!(first(text, kinds).as_deref(), Some(expected), "{text}");
    }
}

#[test]
fn numbers_are_found_as_they_are_typed() {
    let typed = Extraction {
        latex: None,
        ..Extraction::REFERENCE
    };
    for (text, expected) in [
        ("there are 1,234 of them", "1234"),
        ("there are 1 234.5 of them", "1234.5"),
        ("there are 1,23 of them", "1.23"),
        ("it is -.5", ""),
        ("it is .5", "0.5"),
        ("it is -007", "-7"),
        ("it costs $5m", "5"),
        ("it costs €5", "5"),
        ("x=5", "5"),
        ("5 percent", "5%"),
        // In Markdown bold, the first candidate is `5**`, which looks like arithmetic. That
        // candidate doesn't parse, so the verifier later falls back to `5`.
        ("it is **5**", "5**"),
        ("X5Y", ""),
        ("it is 3/4.", "3/4."),
        ("it is (1+2)*3, no more", "(1+2)*3"),
        ("2^10", "2^10"),
        ("answer: 12 = 3 * 4", "3 * 4"),
        ("answer: x = 5, y = 6", "6"),
    ] {
        assert_eq!(first(text, typed).unwrap_or_default(), expected, "{text}");
    }
}
