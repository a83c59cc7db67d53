//! The report of `tina doctor`. It must contain no token, host name, URL or path.

use std::{collections::BTreeMap, env, path::Path};

use serde::{Deserialize, Serialize};

const HIDDEN: &str = "…";
/// A shorter host name or value would match ordinary words.
const MIN_SECRET_CHARS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Ok,
    /// Tina works, but more slowly or without some feature.
    Warning,
    Failed,
}

/// One line of the report.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) name: String,
    pub(super) status: Status,
    detail: String,
    /// Why runs use PyTorch on this GPU, if they do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fallback_reason: Option<String>,
    /// The measurements in `detail`, for programs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    figures: BTreeMap<String, f64>,
}

impl Finding {
    pub(super) fn new(name: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            status,
            detail: detail.into(),
            fallback_reason: None,
            figures: BTreeMap::new(),
        }
    }

    pub(super) fn with_figures<'a>(
        mut self,
        figures: impl IntoIterator<Item = (&'a str, f64)>,
    ) -> Self {
        for (name, value) in figures {
            self.figures.insert(name.to_owned(), value);
        }
        self
    }

    /// Errors are quoted from other parts of Tina, which name files and addresses.
    pub(super) fn redact(&mut self, secrets: &[String]) {
        self.detail = redact(&self.detail, secrets);
        if let Some(reason) = &mut self.fallback_reason {
            *reason = redact(reason, secrets);
        }
    }
}

pub(super) fn has_failure(findings: &[Finding]) -> bool {
    findings.iter().any(|one| one.status == Status::Failed)
}

/// Lists the texts that identify the user, and that can't be recognised by their form. Folders are
/// among them because they may contain spaces.
pub(super) fn secrets(model: Option<&str>) -> Vec<String> {
    let mut secrets = Vec::new();
    if let Some(path) = model.filter(|source| Path::new(source).exists()) {
        secrets.push(path.to_owned());
    }
    if let Ok(folder) = env::current_dir() {
        secrets.push(folder.display().to_string());
    }
    secrets.extend(["HOME", "HF_TOKEN"].map(env::var).into_iter().flatten());
    secrets.push(tina_base::host::name());
    secrets.retain(|secret| secret.len() >= MIN_SECRET_CHARS);
    secrets
}

/// Returns the text on one line, without each word that has a secret, a URL or an absolute path.
fn redact(text: &str, secrets: &[String]) -> String {
    const MARK: &str = "\0";
    let mut text = text.to_owned();
    for secret in secrets {
        text = text.replace(secret, MARK);
    }

    let mut words = Vec::new();
    for word in text.split_whitespace() {
        let start = word.trim_start_matches(|c: char| !c.is_alphanumeric() && c != '/');
        let is_private = start.starts_with('/') || word.contains("://") || word.contains(MARK);
        words.push(if is_private { HIDDEN } else { word });
    }
    words.join(" ")
}

pub(super) fn as_text(findings: &[Finding]) -> String {
    let names = findings.iter().map(|finding| finding.name.len());
    let width = names.max().unwrap_or(0);
    let mut text = format!("tina {}\n", env!("TINA_VERSION"));
    for finding in findings {
        let status = match finding.status {
            Status::Ok => "ok",
            Status::Warning => "warning",
            Status::Failed => "FAILED",
        };
        text += &format!("{status:8} {:width$}  {}\n", finding.name, finding.detail);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_urls_and_secrets_are_hidden() {
        let secrets = ["/home/Ann Lee".to_owned(), "gpu-node-7".to_owned()];
        let text =
            "see\n/var/log (`/home/Ann Lee/runs/x`), http://me:pw@hub and gpu-node-7:81; 9 GB/s";
        assert_eq!(redact(text, &secrets), "see … … … and … 9 GB/s");
    }
}
