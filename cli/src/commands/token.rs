//! `tina token`: creates a cluster's secret, or derives from it the access token for one client
//! role (worker, learner, reader or operator).

use std::path::PathBuf;

use tina_base::{
    Role,
    token::{TOKEN_VARIABLE, read_token},
};
use tina_net::auth::{MIN_SECRET, new_secret, role_of_token, role_token};

use crate::Failure;

/// Print a new secret for a cluster, or the token of one role, which is derived from the secret
///
/// The secret authorizes every call. A role's token authorizes only that role's calls.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print a new secret; keep it in a file that only you can read
    #[arg(long, conflicts_with_all = ["role", "token_file"], required_unless_present = "role")]
    new: bool,
    /// Print the token of this role: worker, learner, reader or operator
    #[arg(long, value_name = "ROLE")]
    role: Option<Role>,
    /// File with the secret [default: the environment variable TINA_TOKEN]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let token = match (args.new, args.role) {
        (false, Some(role)) => derived(args, role)?,
        _ => new_secret()?,
    };
    println!("{token}");
    Ok(())
}

fn derived(args: &Args, role: Role) -> Result<String, Failure> {
    let secret = read_token(args.token_file.as_deref())?.ok_or_else(|| {
        format!("no secret: give its file with --token-file, or set {TOKEN_VARIABLE}")
    })?;
    if let Some(own) = role_of_token(&secret) {
        return Err(format!(
            "the given value is the token of the role {own}, not the cluster's secret: tokens of other roles can only be derived from the secret"
        )
        .into());
    }
    if secret.len() < MIN_SECRET {
        return Err(format!(
            "the secret has only {} characters, so it could be guessed from a token. Use one with {MIN_SECRET} \
             or more (`tina token --new`)",
            secret.len()
        )
        .into());
    }
    Ok(role_token(&secret, role))
}
