//! A model may have several named chat templates. `transformers` renders `tool_use` when it is given
//! tools, and `default` otherwise.
//!
//! Tina joins the two into one template that makes this choice itself. So a run's copy, its digest and
//! an export cover both, and other programs need no support for named templates.

use super::{TemplateDialect, with_line_feeds};

/// Stands in for a missing `default` template.
const NO_DEFAULT: &str =
    r#"{{ raise_exception("the model has only a tool_use template, and no tools were given") }}"#;

#[derive(Debug, Default)]
pub(crate) struct NamedTemplates {
    pub(crate) default: Option<String>,
    pub(crate) tool_use: Option<String>,
}

impl NamedTemplates {
    /// Returns the source of the one template, or `None` if the model has none.
    pub(crate) fn join(self, dialect: TemplateDialect) -> Option<String> {
        if !dialect.has_tool_use_templates() {
            return self.default;
        }
        let Some(tool_use) = self.tool_use else {
            return self.default.as_deref().map(with_line_feeds);
        };

        let tool_use = branch(&tool_use);
        let default = branch(self.default.as_deref().unwrap_or(NO_DEFAULT));
        Some(format!(
            "{{% if tools is defined and tools is not none %}}\n{tool_use}{{% else %}}\n{default}{{% endif %}}"
        ))
    }
}

/// Returns text that renders between two block tags as `template` does alone. Jinja drops a
/// template's final newline, and the empty expression keeps the next tag from stripping spaces.
fn branch(template: &str) -> String {
    let template = with_line_feeds(template);
    let template = template.strip_suffix('\n').unwrap_or(&template);
    format!("{template}{{{{ '' }}}}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{ChatTemplate, Result};

    fn render(template: &str, variables: &Value) -> Result<String> {
        ChatTemplate::new(template, &[])?.render_with(&[], variables.as_object().unwrap(), true)
    }

    fn joined(default: Option<&str>, tool_use: &str) -> String {
        let named = NamedTemplates {
            default: default.map(str::to_owned),
            tool_use: Some(tool_use.to_owned()),
        };
        named.join(TemplateDialect::Transformers).unwrap()
    }

    #[test]
    fn each_template_renders_as_it_does_alone() {
        let templates = [
            "\n a\r\n",
            "b\n\n",
            "  {% set x = 1 %}\nc{{ x }}\n  ",
            "{% macro f() %}d{% endmacro %}{{ f() }}",
            "{% set y = 2 %}{% macro f() %}e{{ y }}{% endmacro %}{{ f() -}} ",
        ];
        for (default, tool_use) in itertools::iproduct!(templates, templates) {
            let both = joined(Some(default), tool_use);
            for (variables, alone) in [
                (json!({}), default),
                (json!({"tools": null}), default),
                (json!({"tools": []}), tool_use),
            ] {
                let expected = render(alone, &variables).unwrap();
                assert_eq!(render(&both, &variables).unwrap(), expected, "{both}");
            }
        }
    }

    #[test]
    fn a_model_without_a_default_template_needs_tools() {
        let both = joined(None, "a");
        assert_eq!(render(&both, &json!({"tools": [1]})).unwrap(), "a");
        let error = render(&both, &json!({})).unwrap_err().to_string();
        assert!(error.contains("only a tool_use template"), "{error}");
    }
}
