//! Prompt templates with `{field}` placeholders.

#[derive(Clone, Debug, PartialEq)]
pub struct PromptTemplate {
    parts: Vec<TemplateSegment>,
}

#[derive(Clone, Debug, PartialEq)]
enum TemplateSegment {
    Text(String),
    Field(String),
}

/// Why a template can't be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("the placeholder `{{{0}` has no closing brace")]
    Unclosed(String),
    #[error("`}}` without `{{`; write `}}}}` for a brace")]
    Unopened,
    #[error(
        "the placeholder `{{}}` names no field; put a field name in it, or write `{{{{}}}}` for \
         literal braces"
    )]
    Unnamed,
    #[error(
        "the template has no {{field}} placeholder, so every prompt would be the same; add one, such \
         as {{question}}"
    )]
    NoPlaceholder,
}

/// The first placeholder of a template for which there is no text.
#[derive(Debug, PartialEq, Eq)]
pub struct UnfilledPlaceholder {
    pub field: String,
}

impl PromptTemplate {
    /// Parses a template. `{{` and `}}` are literal braces.
    pub fn parse(template: &str) -> Result<Self, TemplateError> {
        let template = Self::parse_with_optional_fields(template)?;
        if template.fields().next().is_none() {
            return Err(TemplateError::NoPlaceholder);
        }
        Ok(template)
    }

    pub(crate) fn parse_with_optional_fields(template: &str) -> Result<Self, TemplateError> {
        let mut parts = Vec::new();
        let mut text = String::new();
        let mut chars = template.chars().peekable();
        while let Some(c) = chars.next() {
            match c {
                '{' | '}' if chars.peek() == Some(&c) => {
                    chars.next();
                    text.push(c);
                }
                '{' => {
                    let mut field = String::new();
                    loop {
                        match chars.next() {
                            Some('}') => break,
                            Some(c) if c != '{' => field.push(c),
                            _ => {
                                return Err(TemplateError::Unclosed(field));
                            }
                        }
                    }
                    if field.trim().is_empty() {
                        return Err(TemplateError::Unnamed);
                    }
                    if !text.is_empty() {
                        parts.push(TemplateSegment::Text(std::mem::take(&mut text)));
                    }
                    parts.push(TemplateSegment::Field(field.trim().to_owned()));
                }
                '}' => return Err(TemplateError::Unopened),
                _ => text.push(c),
            }
        }
        if !text.is_empty() {
            parts.push(TemplateSegment::Text(text));
        }
        Ok(Self { parts })
    }

    /// Escapes braces, so that the text can be used literally in a template.
    pub fn escaped(text: &str) -> String {
        text.replace('{', "{{").replace('}', "}}")
    }

    /// Creates a template that consists of a single placeholder.
    pub fn field(name: &str) -> Self {
        Self {
            parts: vec![TemplateSegment::Field(name.to_owned())],
        }
    }

    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            TemplateSegment::Text(_) => None,
            TemplateSegment::Field(name) => Some(name.as_str()),
        })
    }

    /// Returns whether the template contains the `{question}` placeholder, which expands to the
    /// question together with any context passages.
    pub(crate) fn has_question(&self) -> bool {
        self.fields().any(|name| name == "question")
    }

    /// Returns whether the template's literal text contains this word.
    pub(crate) fn contains_word(&self, word: &str) -> bool {
        self.parts.iter().any(|part| match part {
            TemplateSegment::Text(text) => text
                .split(|c: char| !c.is_alphanumeric())
                .any(|own| own == word),
            TemplateSegment::Field(_) => false,
        })
    }

    /// Fills in the template, calling `field` for the text of each placeholder.
    pub fn fill(
        &self,
        field: impl Fn(&str) -> Option<String>,
    ) -> Result<String, UnfilledPlaceholder> {
        let part = |part: &TemplateSegment| match part {
            TemplateSegment::Text(text) => Ok(text.clone()),
            TemplateSegment::Field(name) => field(name).ok_or_else(|| UnfilledPlaceholder {
                field: name.clone(),
            }),
        };
        self.parts.iter().map(part).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(template: &str) -> Result<String, String> {
        PromptTemplate::parse(template)
            .map_err(|error| error.to_string())?
            .fill(|name| (name == "question").then(|| "1 + {x}?".to_owned()))
            .map_err(|unfilled| unfilled.field)
    }

    #[test]
    fn fields_are_filled_in_and_braces_written_twice() {
        assert_eq!(fill("{question}"), Ok("1 + {x}?".to_owned()));
        let boxed = fill("Q: { question }\nUse \\boxed{{}}.");
        assert_eq!(boxed, Ok("Q: 1 + {x}?\nUse \\boxed{}.".to_owned()));
    }

    #[test]
    fn a_bad_template_says_why() {
        for (template, word) in [
            ("{question", "no closing brace"),
            ("{ques{tion}", "no closing brace"),
            ("question}", "without"),
            ("{} {question}", "names no field"),
            ("the same for all", "has no {field}"),
        ] {
            let error = fill(template).expect_err(template);
            assert!(error.contains(word), "{template}: {error}");
        }
        assert_eq!(fill("{answer}"), Err("answer".to_owned()));
    }
}
