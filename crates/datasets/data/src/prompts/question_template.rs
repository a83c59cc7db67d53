//! Wraps a user's input in the prompt template that the run was trained with, at inference time.

use std::collections::BTreeSet;

use tina_config::RunConfig;

use crate::{PromptTemplate, TemplateError, sources::spec::or};

/// A run's prompt template with a single placeholder for the user's input, such as `Solve:
/// {question}`.
#[derive(Clone, Debug, PartialEq)]
pub struct QuestionTemplate(PromptTemplate);

/// Why a run's prompt can't be rebuilt from a user's input. The messages speak of the run as "it".
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuestionTemplateError {
    #[error(transparent)]
    Invalid(#[from] TemplateError),
    #[error("its sources have different prompt templates")]
    SeveralTemplates,
    #[error("its prompt template also needs {}", .0.join(", "))]
    OtherPlaceholders(Vec<String>),
}

impl QuestionTemplate {
    /// Returns the config's prompt template. Fails if the training prompt can't be rebuilt from a
    /// single user input, because the template also needs other dataset fields (such as
    /// `{passage}`) or the sources have different templates.
    pub fn from_config(config: &RunConfig) -> Result<Self, QuestionTemplateError> {
        if config.has_environment() {
            return Ok(Self(PromptTemplate::field("question")));
        }
        let data = &config.data;
        let sources = data.sources.iter().map(|source| {
            (
                or(&source.prompt_template, &data.prompt_template),
                or(&source.question_field, &data.question_field),
            )
        });
        let own = (&data.prompt_template, &data.question_field);
        let all: BTreeSet<_> = sources.chain(data.source.iter().map(|_| own)).collect();
        let texts: BTreeSet<_> = all.iter().map(|(template, _)| template).collect();
        if texts.len() > 1 {
            return Err(QuestionTemplateError::SeveralTemplates);
        }
        let (text, question_field) = all.into_iter().next().unwrap_or(own);
        let template = PromptTemplate::parse(text)?;
        let fields: BTreeSet<&str> = template.fields().collect();
        let is_question = |field: &str| field == "question" || field == question_field;
        let others = fields.iter().filter(|field| !is_question(field));
        let others: Vec<String> = others.map(|field| format!("{{{field}}}")).collect();
        // A template with a single placeholder is always usable: the user's input fills that
        // placeholder, whatever its name.
        if fields.len() > 1 && !others.is_empty() {
            return Err(QuestionTemplateError::OtherPlaceholders(others));
        }
        Ok(Self(template))
    }

    /// Inserts the user's input into the prompt template and returns the user message. Input that
    /// already matches the template, ignoring whitespace differences, is returned unchanged.
    pub fn apply(&self, question: &str) -> String {
        let has_words = !without_blanks(&self.fill("")).is_empty()
            && self
                .cut(&without_blanks(question), without_blanks)
                .is_some();
        if has_words || self.question_in(question).is_some() {
            question.to_owned()
        } else {
            self.fill(question)
        }
    }

    /// Returns the texts that the user's input goes between.
    pub fn fixed_parts(&self) -> Vec<String> {
        self.fill("\0").split('\0').map(str::to_owned).collect()
    }

    /// Reverses [`Self::apply`]: returns the text that fills the template's placeholder in
    /// `message`, or `None` if the message doesn't match the template.
    pub fn question_in<'a>(&self, message: &'a str) -> Option<&'a str> {
        self.cut(message, str::to_owned)
    }

    /// Returns the text that fills the template's placeholder in `message`. The caller has already
    /// applied `normalize` to the message, and this function applies it to the template.
    fn cut<'a>(&self, message: &'a str, normalize: impl Fn(&str) -> String) -> Option<&'a str> {
        let fill = |question| normalize(&self.fill(question));
        let (words, begin) = (fill("").len(), fill("\0").find('\0')?);
        let length = message.len().checked_sub(words)? / self.0.fields().count();
        let question = message.get(begin..begin + length)?;
        (fill(question) == message).then_some(question)
    }

    fn fill(&self, question: &str) -> String {
        let filled = self.0.fill(|_| Some(question.to_owned()));
        filled.unwrap_or_else(|_| question.to_owned())
    }
}

fn without_blanks(text: &str) -> String {
    text.split_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn template(data: &str) -> Result<QuestionTemplate, QuestionTemplateError> {
        let text = format!(
            "[run]\nname = \"a\"\n[model]\nsource = \"b.gguf\"\n[data]\n{data}\n[[reward]]\nkind = \"numeric\""
        );
        QuestionTemplate::from_config(
            &RunConfig::parse(&text, "test", Path::new("/"), &[], |_, _| ()).unwrap(),
        )
    }

    #[test]
    fn a_question_gets_the_template_once() {
        for (text, question, prompt) in [
            ("{question}", " 2 + 2? ", " 2 + 2? "),
            (
                "{question}\\nNumber only.",
                "2 + 2?",
                "2 + 2?\nNumber only.",
            ),
            ("Solve:\\n{question}\\n", "2 + 2?", "Solve:\n2 + 2?\n"),
            ("{question}\\n", "2 + 2?", "2 + 2?\n"),
            (
                "Read {question} Again: {question}",
                "é?",
                "Read é? Again: é?",
            ),
            ("{text}\\nUse \\\\boxed{{}}.", "é?", "é?\nUse \\boxed{}."),
        ] {
            let data = format!("source = \"a.csv\"\nprompt_template = \"{text}\"");
            let template = template(&data).unwrap();
            assert_eq!(template.apply(question), prompt);
            assert_eq!(template.apply(prompt), prompt, "a whole prompt");
            assert_eq!(template.question_in(prompt), Some(question));
            if prompt.trim() != question.trim() {
                let other = prompt.trim().replace('\n', "\r\n");
                assert_eq!(template.apply(&other), other, "with other line breaks");
            }
        }
    }

    #[test]
    fn what_a_question_alone_does_not_fill_is_named() {
        let needs = template(
            "source = \"a.csv\"\nquestion_field = \"q\"\nprompt_template = \"{passage} {q}\"",
        );
        assert_eq!(
            needs.unwrap_err().to_string(),
            "its prompt template also needs {passage}"
        );
        let two = |second: &str| {
            let source = "[[data.sources]]\nsource = \"a.csv\"\nprompt_template = ";
            template(&format!(
                "{source}\"Say {{question}}\"\n{source}\"{second} {{question}}\""
            ))
        };
        assert_eq!(two("Say").unwrap().apply("1"), "Say 1");
        assert!(two("Do").unwrap_err().to_string().contains("different"));
    }
}
