//! Reference answers with several alternatives, any of which is correct. In a run's logs and for
//! external reward programs, the alternatives are serialized as a JSON list of strings without
//! spaces after the commas: `["NYC","New York"]`. A list with such spaces, as Python prints it, is
//! instead one answer whose value is a list.

use serde_json::Value;

use super::{CommaStyle, ReferenceAnswer};

impl ReferenceAnswer {
    /// Creates a reference answer that accepts any of `answers`. See [`ReferenceAnswer::read_with`]
    /// for `comma`.
    pub fn any_of(answers: &[String], comma: CommaStyle) -> Self {
        match answers {
            [] => Self::default(),
            [answer] => Self::one(answer, comma),
            _ => {
                let each = answers.iter().map(|answer| Self::one(answer, comma));
                Self::new(&list(answers, ","), comma, each.collect())
            }
        }
    }

    /// Creates a reference answer without alternatives. A list with one string is unwrapped.
    fn one(text: &str, comma: CommaStyle) -> Self {
        match listed(text).as_deref() {
            Some([entry]) => Self::new(entry, comma, Vec::new()),
            Some(entries) => Self::new(&list(entries, ", "), comma, Vec::new()),
            None => Self::new(text, comma, Vec::new()),
        }
    }

    /// Creates a reference answer with the given interpretation of commas (see
    /// [`CommaStyle::detect`]).
    pub fn read_with(text: &str, comma: CommaStyle) -> Self {
        match listed(text) {
            Some(answers) if list(&answers, ",") == text => Self::any_of(&answers, comma),
            _ => Self::one(text, comma),
        }
    }

    /// Returns all correct alternatives.
    pub fn each(&self) -> &[Self] {
        match &*self.0.several {
            [] => std::slice::from_ref(self),
            several => several,
        }
    }
}

fn list(texts: &[String], separator: &str) -> String {
    let quoted = |text: &String| Value::from(text.as_str()).to_string();
    let texts: Vec<String> = texts.iter().map(quoted).collect();
    format!("[{}]", texts.join(separator))
}

/// Parses a non-empty JSON list of strings. Returns `None` for anything else, such as `[1, 2]`.
fn listed(text: &str) -> Option<Vec<String>> {
    let answers: Option<Vec<String>> = serde_json::from_str(text).ok();
    answers.filter(|answers| !answers.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_several_answers_keeps_them() {
        let texts = ["New York", "NYC", "7"].map(str::to_owned);
        let reference = ReferenceAnswer::any_of(&texts, CommaStyle::Unknown);
        assert_eq!(reference.text(), r#"["New York","NYC","7"]"#);
        let steps = [r#"["fill A","pour A->B"]"#.to_owned()];
        let sequence = ReferenceAnswer::any_of(&steps, CommaStyle::Unknown);
        assert_eq!(sequence.text(), r#"["fill A", "pour A->B"]"#);
        assert_eq!(ReferenceAnswer::read(sequence.text()).each().len(), 1);
        assert_eq!(ReferenceAnswer::read(r#"["2"]"#).text(), "2");
        let one = ReferenceAnswer::any_of(&texts[1..2], CommaStyle::Unknown);
        assert_eq!((one.text(), one.each().len()), ("NYC", 1));
        for one in ["[1, 2]", "[\"a\", 2]", "[\"a\"", "[]", "[a]"] {
            assert_eq!(ReferenceAnswer::read(one).each().len(), 1, "{one}");
        }
    }
}
