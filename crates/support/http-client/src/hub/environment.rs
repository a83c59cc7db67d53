//! Reads the environment variables that Hugging Face's own tools use.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::request::READ_TIMEOUT;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Environment {
    pub(crate) endpoint: String,
    pub(crate) token: Option<String>,
    /// The cache directory, or `None` if no environment variable determines it.
    pub(crate) cache: Option<PathBuf>,
    pub(crate) offline: bool,
    /// How long to wait for a response. Caching proxies that first fetch a large file need minutes.
    pub(crate) timeout: Duration,
}

impl Environment {
    pub(crate) fn from_process() -> Self {
        Self::read(&|name| std::env::var_os(name))
    }

    fn read(variable: &dyn Fn(&str) -> Option<OsString>) -> Self {
        let path = |name: &str| {
            let value = variable(name).filter(|value| !value.is_empty())?;
            Some(PathBuf::from(value))
        };
        let text = |name: &str| {
            let value = variable(name)?.into_string().ok()?;
            Some(value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        let is_set = |name: &str| {
            let value = text(name).unwrap_or_default().to_lowercase();
            ["1", "on", "yes", "true"].contains(&value.as_str())
        };
        // Services and containers start without a shell, so `~` and `$NAME` may still be
        // unexpanded.
        let folder = |name: &str| {
            let value = with_variables(path(name)?, variable);
            match (value.strip_prefix("~"), path("HOME")) {
                (Ok(rest), Some(home)) => Some(home.join(rest)),
                _ => Some(value),
            }
        };
        let home = folder("HF_HOME")
            .or_else(|| folder("XDG_CACHE_HOME").map(|cache| cache.join("huggingface")))
            .or_else(|| folder("HOME").map(|home| home.join(".cache/huggingface")));
        let in_home = |name: &str| home.as_deref().map(|home: &Path| home.join(name));
        let token = || {
            if is_set("HF_HUB_DISABLE_IMPLICIT_TOKEN") {
                return None;
            }
            let saved = || {
                let path = folder("HF_TOKEN_PATH").or_else(|| in_home("token"))?;
                let token = fs::read_to_string(path).ok()?;
                Some(token.trim().to_owned()).filter(|token| !token.is_empty())
            };
            text("HF_TOKEN")
                .or_else(|| text("HUGGING_FACE_HUB_TOKEN"))
                .or_else(saved)
        };
        let seconds =
            |name: &str| Some(Duration::from_secs(text(name)?.parse::<u32>().ok()?.into()));
        let timeout = seconds("HF_HUB_ETAG_TIMEOUT").max(seconds("HF_HUB_DOWNLOAD_TIMEOUT"));
        Self {
            endpoint: text("HF_ENDPOINT").unwrap_or_else(|| "https://huggingface.co".to_owned()),
            token: token(),
            cache: folder("HF_HUB_CACHE")
                .or_else(|| folder("HUGGINGFACE_HUB_CACHE"))
                .or_else(|| in_home("hub")),
            offline: is_set("HF_HUB_OFFLINE") || is_set("TRANSFORMERS_OFFLINE"),
            timeout: timeout.unwrap_or(READ_TIMEOUT).max(READ_TIMEOUT),
        }
    }
}

/// Expands `$NAME` and `${NAME}` like Python's `expandvars`. Unset variables are left unchanged.
fn with_variables(path: PathBuf, variable: &dyn Fn(&str) -> Option<OsString>) -> PathBuf {
    let Some((before, rest)) = path.to_str().and_then(|text| text.split_once('$')) else {
        return path;
    };
    let mut text = before.to_owned();
    for part in rest.split('$') {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, after) = braced.unwrap_or(part.split_at(end.unwrap_or(part.len())));
        match variable(name).and_then(|value| value.into_string().ok()) {
            Some(value) => text.extend([&*value, after]),
            None => text.extend(["$", part]),
        }
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Environment {
        Environment::read(&|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| value.into())
        })
    }

    #[test]
    fn variables_mean_what_they_mean_to_hugging_faces_tools() {
        let plain = read(&[("HOME", "/home/ada")]);
        assert_eq!(plain.endpoint, "https://huggingface.co");
        assert_eq!(plain.cache, Some("/home/ada/.cache/huggingface/hub".into()));
        assert_eq!((plain.token, plain.offline), (None, false));

        let home = [("HOME", "/home/ada"), ("HF_HOME", "~/models")];
        assert_eq!(read(&home).cache, Some("/home/ada/models/hub".into()));
        for (written, meant) in [
            ("$SCRATCH/hf", "/scratch/hf/hub"),
            ("/a$SCRATCH/${SCRATCH}", "/a/scratch//scratch/hub"),
            ("/$NONE/${NONE}b/$", "/$NONE/${NONE}b/$/hub"),
        ] {
            let found = read(&[("HF_HOME", written), ("SCRATCH", "/scratch")]);
            assert_eq!(found.cache, Some(meant.into()));
        }
        assert_eq!(read(&[]).cache, None);

        for name in ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"] {
            let with = |disabled| {
                read(&[
                    (name, "hf_x\n"),
                    ("HF_HUB_DISABLE_IMPLICIT_TOKEN", disabled),
                ])
            };
            assert_eq!(with("0").token.as_deref(), Some("hf_x"));
            assert_eq!(with("1").token, None);
        }
        for name in ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"] {
            assert!(read(&[(name, "ON")]).offline);
            assert!(!read(&[(name, "0")]).offline);
        }
        for name in ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"] {
            for (seconds, expected) in [("100", 100), ("10", 60), ("none", 60)] {
                let timeout = read(&[(name, seconds)]).timeout;
                assert_eq!(timeout, Duration::from_secs(expected), "{name}={seconds}");
            }
        }
    }

    #[test]
    fn a_saved_token_is_used() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("token"), "hf_saved\n").unwrap();
        let found = read(&[("HF_HOME", home.path().to_str().unwrap())]);
        assert_eq!(found.token.as_deref(), Some("hf_saved"));
    }
}
