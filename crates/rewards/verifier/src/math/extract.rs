//! A reimplementation of the answer extraction of math-verify 0.9.0.
//!
//! Rules are tried in ascending priority: 0 "final answer is … I hope", 50 "final answer … is", 100
//! "answer:", 200 "answer", 300 anywhere. The priority of boxes is configurable. Within one
//! priority, the candidate that ends last comes first, then the longest. The caller tries
//! candidates until one parses.

pub(crate) mod boxed;
mod environments;
#[cfg(test)]
mod tests;

use std::{borrow::Cow, cmp::Reverse, ops::Range, sync::LazyLock};

use regex::{Captures, Regex, regex};

use super::parse::{Repairs, Syntax};
use crate::pattern::pattern;
use environments::{Environment, environments};

/// The extraction rules. Each rule has a priority, a regex for the text before the answer, and a
/// regex for the text after it. The `.{…}?` quantifiers are lazy, so the answer starts as early as
/// possible.
const RULES: [(i32, &str, &str); 5] = [
    (0, r"(?i:final answer is):?\s*", r"\.?\s?I hope"),
    (50, r"(?i:final answer.{0,100}?)\s+is:?\s*", ""),
    (100, r"(?i:answer):.{0,50}?", ""),
    (200, r"(?i:answer).{0,50}?", ""),
    (300, "", ""),
];
const ANYWHERE: i32 = 300;
/// The maximum number of math environments that are joined into one answer.
const JOINED: usize = 6;
/// The number of bytes before a math environment that are searched for an anchor such as "answer".
const WINDOW: usize = 200;

/// Selects which `\boxed{…}` expressions form the answer if a text has several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Boxes {
    /// Use all `\boxed{…}` expressions, joined by commas. This mode applies inside a math
    /// environment.
    All,
    /// Use the last `\boxed{…}`, and any earlier ones that are part of the same answer. This mode
    /// applies outside math environments.
    Last,
}

/// The settings for extracting LaTeX answers, like math-verify's `LatexExtractionConfig`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LatexExtraction {
    /// If true, answers are extracted anywhere, not only after the word "answer".
    pub anywhere: bool,
    /// The priority of the rule that extracts `\boxed{…}`; lower values are tried first. `None`
    /// disables the rule, like -1 in math-verify.
    pub boxed_priority: Option<i32>,
    pub repairs: Repairs,
}

/// The settings for answer extraction, which are the arguments of math-verify's `parse`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extraction {
    /// `None` disables the extraction of LaTeX.
    pub latex: Option<LatexExtraction>,
    /// If true, plain-text numbers and arithmetic are extracted too, like math-verify's
    /// `ExprExtractionConfig`.
    pub typed: bool,
    /// If true, only the first candidate is used, even if it doesn't parse
    /// (`extraction_mode="first_match"`). Otherwise the first candidate that parses is used.
    pub first_only: bool,
}

/// A span of text that may be the answer.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Candidate<'t> {
    range: Range<usize>,
    /// The candidate's values, such as `1` and `2` for `$1$ and $2$`. Several values form a set.
    /// Each entry has the text without math delimiters and `\boxed`, and whether a percent sign or
    /// "percent" follows it.
    pub parts: Vec<(Cow<'t, str>, bool)>,
    pub syntax: Syntax,
    pub repairs: Repairs,
}

impl Extraction {
    /// Returns the priorities of all rules in ascending order.
    pub(crate) fn priorities(&self) -> Vec<i32> {
        let boxed = self.latex.and_then(|latex| latex.boxed_priority);
        let mut all: Vec<i32> = RULES.iter().map(|rule| rule.0).chain(boxed).collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

#[derive(Debug)]
pub(crate) struct Source<'t> {
    text: &'t str,
    environments: Vec<Environment>,
}

impl<'t> Source<'t> {
    /// Scans the text for math environments in linear time.
    pub(crate) fn new(text: &'t str) -> Self {
        let environments = environments(text);
        Self { text, environments }
    }

    /// Returns the candidate answers that the rules with the given priority find, best first. A
    /// candidate that ends later is preferred, then a longer one, and then LaTeX over plain text.
    pub(crate) fn candidates(&self, how: &Extraction, priority: i32) -> Vec<Candidate<'t>> {
        let mut finds = Vec::new();
        if let Some(latex) = &how.latex {
            self.latex(latex, priority, &mut finds);
        }
        if how.typed {
            self.typed(priority, &mut finds);
        }
        // The sort is stable, as in math-verify.
        finds.sort_by_key(|find| (Reverse(find.range.end), find.range.start));
        finds
    }

    fn latex(&self, config: &LatexExtraction, priority: i32, finds: &mut Vec<Candidate<'t>>) {
        static BEFORE: LazyLock<[Regex; 5]> =
            LazyLock::new(|| RULES.map(|(_, before, _)| pattern(&format!("(?s){before}$"))));
        static HOPE: LazyLock<Regex> = LazyLock::new(|| pattern(&format!("^{}", RULES[0].2)));
        let rule = RULES.iter().position(|rule| rule.0 == priority);
        if let Some(rule) = rule
            && (priority != ANYWHERE || config.anywhere)
        {
            let all: Vec<&Environment> = self.environments.iter().collect();
            let mut free = 0;
            for (range, group) in self.groups(&all, priority != ANYWHERE) {
                // Another formula may come between "final answer" and "is", so the search may
                // overlap earlier environments.
                let from = if priority < 100 { 0 } else { free };
                let from = floor(self.text, from.max(range.start.saturating_sub(WINDOW)));
                let before = self.text.get(from..range.start).unwrap_or_default();
                let rest = self.text.get(range.end..).unwrap_or_default();
                free = range.end;
                if let Some(found) = BEFORE[rule].find(before)
                    && (priority != RULES[0].0 || HOPE.is_match(rest))
                {
                    let start = from + found.start();
                    finds.push(self.find(start..range.end, group, config));
                }
            }
        }
        if config.boxed_priority == Some(priority) {
            let boxes: Vec<&Environment> = self.environments.iter().filter(|e| e.boxed).collect();
            let groups = self.groups(&boxes, false).into_iter();
            finds.extend(groups.map(|(range, group)| self.find(range, group, config)));
            finds.extend(self.bare_box(config));
        }
    }

    /// Groups adjacent math environments that are joined by "and", "or" or a comma, as in `$1$ and
    /// $2$`. If `spaced` is true (after the word "answer"), `, and` and `, or` with a space also
    /// join them.
    fn groups<'e>(
        &self,
        all: &'e [&'e Environment],
        spaced: bool,
    ) -> Vec<(Range<usize>, &'e [&'e Environment])> {
        let joins = if spaced {
            regex!(r"^\s*(?:,?\s*(?:and|or)|,)\s*$")
        } else {
            regex!(r"^\s*(?:,?(?:and|or)|,)\s*$")
        };
        let are_joined = |a: &&Environment, b: &&Environment| {
            let between = self.text.get(a.end..b.start).unwrap_or("-");
            between.len() < WINDOW && joins.is_match(between)
        };
        let groups = all.chunk_by(are_joined).flat_map(|run| run.chunks(JOINED));
        let range = |group: &[&Environment]| group[0].start..group[group.len() - 1].end;
        groups.map(|group| (range(group), group)).collect()
    }

    fn find(
        &self,
        range: Range<usize>,
        group: &[&Environment],
        config: &LatexExtraction,
    ) -> Candidate<'t> {
        let part = |environment: &&Environment| {
            let inside = &self.text[environment.inside.clone()];
            (boxed::contents(inside, Boxes::All), environment.percent)
        };
        Candidate {
            range,
            parts: group.iter().map(part).collect(),
            syntax: Syntax::Latex,
            repairs: config.repairs,
        }
    }

    /// Takes the span from the first `\boxed{` to the last `}`. The actual end of a box outside a
    /// math environment is determined when its content is extracted.
    fn bare_box(&self, config: &LatexExtraction) -> Option<Candidate<'t>> {
        let start = self.text.find("\\boxed{")?;
        let range = start..self.text.rfind('}')? + 1;
        let inside = self.text.get(range.clone());
        let inside = inside.filter(|inside| inside.len() > "\\boxed{}".len())?;
        Some(Candidate {
            range,
            parts: vec![(boxed::contents(inside, Boxes::Last), false)],
            syntax: Syntax::Latex,
            repairs: config.repairs,
        })
    }

    fn typed(&self, priority: i32, finds: &mut Vec<Candidate<'t>>) {
        static PATTERNS: LazyLock<Vec<(i32, Regex)>> = LazyLock::new(|| {
            const PART: &str = r"[\d.\s+*×/^()÷-]";
            let start = r"(?:^|[\s=])(?:\*\*)?";
            let sum = format!(
                r"{start}(?<sum>-?\(?-?\d{PART}*[+*×/^()÷-]{PART}+)(?:\*\*)?(?:[.,:\s)$]|$)"
            );
            let number = format!(
                r"{start}\p{{Sc}}?(?:(?<grouped>-?[1-9]\d{{0,2}}(?:[ ,]\d{{3}})+(?:\.\d+)?)|(?<number>-?\d+(?:[.,]\d+)?|\.\d+))(?<percent>\s*(?:%|[Pp]ercent|[Pp]ct))?"
            );
            let either = format!("(?:{sum}|{number})");
            let rule = |(priority, before, after): &(i32, &str, &str)| {
                // After "answer", the value that follows the line's last `=` takes precedence.
                let before = before.replace(".{0,50}?", r"(?:.{0,100}=\s*|.{0,50}?)");
                (*priority, pattern(&format!("{before}{either}{after}")))
            };
            let anchored = RULES.iter().filter(|rule| rule.0 != ANYWHERE).map(rule);
            let anywhere = [&sum, &number].map(|answer| (ANYWHERE, pattern(answer)));
            anchored.chain(anywhere).collect()
        });
        for (_, pattern) in PATTERNS.iter().filter(|(own, _)| *own == priority) {
            let found = pattern.captures_iter(self.text).filter(|found| {
                let rest = &self.text[found.get_match().end()..];
                // Skip the left side of an equation, because the answer follows the `=`.
                !matches!(priority, 100 | 200) || !rest.trim_start().starts_with('=')
            });
            finds.extend(found.filter_map(|found| typed(&found)));
        }
    }
}

fn typed<'t>(found: &Captures<'t>) -> Option<Candidate<'t>> {
    let part = |name| found.name(name).map(|part: regex::Match<'t>| part.as_str());
    let number = || {
        let grouped = part("grouped").map(|grouped| grouped.replace([',', ' '], ""));
        let number = grouped.or_else(|| Some(part("number")?.replace(',', ".")))?;
        // `-007` is -7, and `.5` is 0.5.
        let number = regex!(r"^(-?)0+([0-9])").replace(&number, "$1$2");
        Some(regex!(r"^(-?)\.").replace(&number, "${1}0.").into_owned())
    };
    let text = match part("sum") {
        Some(sum) => Cow::Borrowed(sum),
        None => Cow::Owned(number()?),
    };
    Some(Candidate {
        range: found.get(0)?.range(),
        parts: vec![(text, part("percent").is_some())],
        syntax: Syntax::Plain,
        // math-verify applies its repairs only to LaTeX, not to plain text.
        repairs: Repairs::default(),
    })
}

/// Returns the last character boundary at or before `at`.
fn floor(text: &str, mut at: usize) -> usize {
    while !text.is_char_boundary(at) {
        at -= 1;
    }
    at
}
