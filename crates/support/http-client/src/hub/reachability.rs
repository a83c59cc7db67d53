//! Checks whether the Hub answers, for `tina doctor`.

use crate::{
    hub::{client::Client, environment::Environment},
    request::RequestError,
};

/// How the Hub can be reached from this machine. It contains no token, URL or path, so that users
/// can publish it.
#[derive(Debug)]
pub struct Reachability {
    /// Whether `HF_ENDPOINT` names another server than the Hub itself.
    pub is_mirror: bool,
    pub is_offline: bool,
    pub has_token: bool,
    /// Why the request failed, if it did.
    pub problem: Option<String>,
}

/// Asks for the newest commit of the public model `repo`, unless `HF_HUB_OFFLINE` is set.
pub fn reachability(repo: &str) -> Reachability {
    let environment = Environment::from_process();
    let client = Client::new(&environment, "models", repo).without_retries();
    let problem = if environment.offline {
        None
    } else {
        client.commit("main", "config.json").err()
    };
    Reachability {
        is_mirror: environment.endpoint != "https://huggingface.co",
        is_offline: environment.offline,
        has_token: environment.token.is_some(),
        problem: problem.as_ref().map(without_url),
    }
}

/// A mirror's URL may contain a password, so the error's own message can't be used.
fn without_url(error: &RequestError) -> String {
    match error {
        RequestError::Status { status: 401, .. } => {
            "it rejects the token (status 401); check HF_TOKEN".into()
        }
        RequestError::Status { status, .. } => format!("it answers with status {status}"),
        RequestError::Request { .. } => "HF_ENDPOINT is not a valid URL".into(),
        RequestError::Network {
            source: ureq::Error::Io(error),
            ..
        } => format!("it can't be reached: {}", error.kind()),
        RequestError::Network { .. } => {
            "it can't be reached; check the network and HTTPS_PROXY".into()
        }
        RequestError::NoFile { .. }
        | RequestError::BadResponse { .. }
        | RequestError::Disk { .. } => "it doesn't answer as the Hub does".into(),
    }
}
