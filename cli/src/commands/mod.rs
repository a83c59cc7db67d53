//! Each subcommand has one module here, with the subcommand's name. That of `tina try` is
//! `try_config`, because `try` is a keyword.

pub(crate) mod certs;
pub(crate) mod check;
pub(crate) mod completions;
pub(crate) mod control;
pub(crate) mod coordinator;
pub(crate) mod data;
pub(crate) mod doctor;
pub(crate) mod drive;
pub(crate) mod eval;
pub(crate) mod export;
pub(crate) mod improve;
pub(crate) mod init;
pub(crate) mod learner;
pub(crate) mod learner_rank;
pub(crate) mod logprobs;
pub(crate) mod play;
pub(crate) mod reward;
pub(crate) mod rollout_worker;
pub(crate) mod run;
pub(crate) mod sample;
pub(crate) mod serve;
pub(crate) mod show;
pub(crate) mod status;
pub(crate) mod sweep;
pub(crate) mod tinker;
pub(crate) mod token;
pub(crate) mod tokenize;
pub(crate) mod try_config;
pub(crate) mod up;
pub(crate) mod verify;

/// Returns the id of a manually started process, such as a rollout worker. Unless one is given, it
/// is made of the host name, the process id and a random part, because cloned machines and
/// containers may share the first two.
pub(crate) fn process_id(given: Option<&str>, role: &str) -> Result<String, crate::Failure> {
    if let Some(id) = given {
        return Ok(id.to_owned());
    }
    let host = tina_base::host::name();
    let random = tina_net::auth::new_secret()?;
    Ok(format!("{role}-{host}-{}-{random:.4}", std::process::id()))
}
