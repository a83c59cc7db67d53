//! The environment variables of a program. The policy may run commands there, so the program gets only
//! those of the user that are known to be harmless, or that the config names.

use std::ffi::OsString;

use tina_config::MissingProgramOrKey;

use super::{EnvironmentError, model_names::POLICY};

/// These say where programs, libraries and certificates are, and how to compute and write text.
const HARMLESS: &str = "PATH HOME USER LOGNAME SHELL TERM TMPDIR TZ LANG LANGUAGE LC_ALL LC_CTYPE \
    XDG_CACHE_HOME XDG_CONFIG_HOME XDG_DATA_HOME XDG_RUNTIME_DIR LD_LIBRARY_PATH DYLD_LIBRARY_PATH \
    VIRTUAL_ENV CONDA_PREFIX PYENV_ROOT PYENV_VERSION PYTHONPATH PYTHONHOME PYTHONUSERBASE PYTHONHASHSEED \
    PYTHONUNBUFFERED PYTHONDONTWRITEBYTECODE PYTHONIOENCODING PYTHONUTF8 NODE_PATH JAVA_HOME CARGO_HOME \
    RUSTUP_HOME SSL_CERT_FILE SSL_CERT_DIR REQUESTS_CA_BUNDLE CURL_CA_BUNDLE NODE_EXTRA_CA_CERTS \
    CUDA_VISIBLE_DEVICES OMP_NUM_THREADS HF_HOME HF_HUB_OFFLINE";
/// These are harmless unless they have a user and a password.
const PROXIES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"];

/// LangChain checks the second name of each API first.
const POLICY_URLS: [&str; 4] = [
    "OPENAI_BASE_URL",
    "OPENAI_API_BASE",
    "ANTHROPIC_BASE_URL",
    "ANTHROPIC_API_URL",
];
const POLICY_KEYS: [&str; 2] = ["OPENAI_API_KEY", "ANTHROPIC_API_KEY"];
/// Anthropic's clients would send this in addition to the policy's key.
const COMPETING_KEY: &str = "ANTHROPIC_AUTH_TOKEN";
/// The second chooses the model of Claude Code.
const POLICY_NAMES: [&str; 2] = ["TINA_MODEL", "ANTHROPIC_MODEL"];

/// Selects what a program gets of the user's variables. `named` is `environment.pass_env`.
pub(super) fn inherited(
    own: &[(OsString, OsString)],
    named: &[String],
) -> Result<Vec<(OsString, OsString)>, EnvironmentError> {
    let mut variables = own.to_vec();
    variables
        .retain(|(name, value)| is_harmless(&name.to_string_lossy(), &value.to_string_lossy()));

    for name in named {
        let Some((_, value)) = own.iter().find(|(known, _)| known == &**name) else {
            return Err(MissingProgramOrKey::PassedVariable(name.clone()).into());
        };
        let mut taken = POLICY_URLS.iter().chain(&POLICY_KEYS).chain(&POLICY_NAMES);
        let name = if name == COMPETING_KEY || taken.any(|taken| taken == name) {
            format!("TINA_ORIGINAL_{name}")
        } else {
            name.clone()
        };
        variables.push((name.into(), value.clone()));
    }
    Ok(variables)
}

/// Keeps the user's other processes from reading this one's variables in `/proc`.
pub(super) fn hide_own() {
    if let Err(error) = tina_base::variables::hide() {
        tracing::warn!(%error, "the environment can read Tina's variables in /proc");
    }
}

fn is_harmless(name: &str, value: &str) -> bool {
    if PROXIES.contains(&&*name.to_uppercase()) {
        return !value.contains('@');
    }
    HARMLESS.split(' ').any(|harmless| harmless == name)
}

/// Returns the variables that point a program's API clients at the policy.
pub(super) fn for_program(url: &str, key: &str) -> Vec<(&'static str, String)> {
    let own = |name: &str| std::env::var(name).ok();
    let [upper, lower] = ["NO_PROXY", "no_proxy"].map(own);
    let direct = |own: &Option<String>, other: &Option<String>| {
        without_proxy(own.as_ref().or(other.as_ref()).map_or("", String::as_str))
    };
    let mut variables = vec![
        ("NO_PROXY", direct(&upper, &lower)),
        ("no_proxy", direct(&lower, &upper)),
    ];
    variables.extend(POLICY_URLS.map(|name| (name, url.to_owned())));
    variables.extend(POLICY_KEYS.map(|name| (name, key.to_owned())));
    variables.extend(POLICY_NAMES.map(|name| (name, POLICY.to_owned())));
    variables
}

/// Adds the loopback addresses to a `NO_PROXY` list, so that clients don't send model calls to a
/// proxy.
fn without_proxy(hosts: &str) -> String {
    const LOOPBACK: &str = "127.0.0.1,localhost";
    match hosts.trim() {
        "" => LOOPBACK.to_owned(),
        // `*` already matches all hosts, and HTTP clients only recognize `*` when it is the whole
        // value of `NO_PROXY`.
        "*" => "*".to_owned(),
        hosts => format!("{hosts},{LOOPBACK}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_gets_a_secret_only_by_name() {
        let own = "PATH=/bin OPENAI_API_KEY=a ANTHROPIC_AUTH_TOKEN=b HF_TOKEN=c DATABASE=d \
                   http_proxy=http://proxy HTTPS_PROXY=http://me:pw@proxy";
        let own = own.split(' ').filter_map(|pair| pair.split_once('='));
        let own = Vec::from_iter(own.map(|(name, value)| (name.into(), value.into())));
        let names = |named: &[&str]| {
            let named = Vec::from_iter(named.iter().map(ToString::to_string));
            let variables = inherited(&own, &named).unwrap();
            let names = variables.iter().map(|(name, _)| name.to_string_lossy());
            Vec::from_iter(names).join(" ")
        };

        assert!(inherited(&own, &["UNSET".to_owned()]).is_err());
        assert_eq!(names(&[]), "PATH http_proxy");
        assert_eq!(
            names(&["DATABASE", "OPENAI_API_KEY", "ANTHROPIC_AUTH_TOKEN"]),
            "PATH http_proxy DATABASE TINA_ORIGINAL_OPENAI_API_KEY TINA_ORIGINAL_ANTHROPIC_AUTH_TOKEN"
        );
    }

    #[test]
    fn this_machine_is_added_to_the_hosts_without_a_proxy() {
        for (before, after) in [
            ("", "127.0.0.1,localhost"),
            ("a.example,.b", "a.example,.b,127.0.0.1,localhost"),
            ("*", "*"),
        ] {
            assert_eq!(without_proxy(before), after);
        }
    }
}
