//! Golds with several answers, any of which is right. Wherever a gold is text (the journal, programs that score),
//! they are a JSON list of texts without spaces: `["New York","NYC"]`. With spaces, as Python writes it, such a list is
//! one answer: a sequence.

use serde_json::Value;

use super::{Comma, ReferenceAnswer};

impl ReferenceAnswer {
    /// A gold of these answers, any of which is right; `comma` as in [`ReferenceAnswer::read_with`].
    pub fn any_of(answers: &[String], comma: Comma) -> Self {
        match answers {
            [] => Self::default(),
            [answer] => Self::one(answer, comma),
            _ => {
                let each = answers.iter().map(|answer| Self::one(answer, comma));
                Self::new(&list(answers, ","), comma, each.collect())
            }
        }
    }

    /// A gold of one answer; a list of one text is that text.
    fn one(text: &str, comma: Comma) -> Self {
        match listed(text).as_deref() {
            Some([entry]) => Self::new(entry, comma, Vec::new()),
            Some(entries) => Self::new(&list(entries, ", "), comma, Vec::new()),
            None => Self::new(text, comma, Vec::new()),
        }
    }

    /// Reads a gold answer whose commas mean this ([`Comma::of`]).
    pub fn read_with(text: &str, comma: Comma) -> Self {
        match listed(text) {
            Some(answers) if list(&answers, ",") == text => Self::any_of(&answers, comma),
            _ => Self::one(text, comma),
        }
    }

    /// Each answer that is right.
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

/// The texts of a list; none of anything else, as `[1, 2]`.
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
        let reference = ReferenceAnswer::any_of(&texts, Comma::Unknown);
        assert_eq!(reference.text(), r#"["New York","NYC","7"]"#);
        let steps = [r#"["fill A","pour A->B"]"#.to_owned()];
        let sequence = ReferenceAnswer::any_of(&steps, Comma::Unknown);
        assert_eq!(sequence.text(), r#"["fill A", "pour A->B"]"#);
        assert_eq!(ReferenceAnswer::read(sequence.text()).each().len(), 1);
        assert_eq!(ReferenceAnswer::read(r#"["2"]"#).text(), "2");
        let one = ReferenceAnswer::any_of(&texts[1..2], Comma::Unknown);
        assert_eq!((one.text(), one.each().len()), ("NYC", 1));
        for one in ["[1, 2]", "[\"a\", 2]", "[\"a\"", "[]", "[a]"] {
            assert_eq!(ReferenceAnswer::read(one).each().len(), 1, "{one}");
        }
    }
}
