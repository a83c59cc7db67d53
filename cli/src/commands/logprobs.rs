//! `tina logprobs`: prints per-token log-probs, for comparison with other implementations.

use std::{io::BufRead as _, path::PathBuf};

use serde::Serialize;
use tina_model::Distribution;

use crate::{Failure, lines, policy};

/// Print the log-prob of every token, for JSON lines {"text": ...} or {"tokens": [...]}
///
/// Text is tokenized as it is: special tokens in it are recognized, and none are added. n tokens
/// give n - 1 log-probs, starting with that of the second token.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    policy: policy::PolicyArgs,
    /// Run, e.g. runs/NAME for its best adapter, NAME@latest or NAME@15; or a model, or the folder of an
    /// adapter in PEFT's format. Omit it if flags select the model
    #[arg(value_name = "RUN")]
    first: Option<PathBuf>,
    /// File to read [default: standard input]
    input: Option<PathBuf>,
}

#[derive(Serialize)]
struct TokenLogprobs {
    tokens: Vec<u32>,
    logprobs: Vec<f32>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let (run, input) = match (args.first.as_deref(), args.input.as_deref()) {
        (Some(first), None) if !args.policy.takes_as_run(first) => (None, Some(first)),
        both => both,
    };
    let input = lines::open(input)?;
    let policy = policy::Policy::load(&args.policy, run)?;

    for (index, line) in input.split(b'\n').enumerate() {
        let failed = |error: Failure| format!("line {}: {error}", index + 1);
        let Some(line) = lines::Line::read(&line?).map_err(|error| failed(error.into()))? else {
            continue;
        };
        let reply = reply(&policy, &line).map_err(failed)?;
        crate::output::write(&(serde_json::to_string(&reply)? + "\n"))?;
    }
    Ok(())
}

fn reply(policy: &policy::Policy, line: &lines::Line) -> Result<TokenLogprobs, Failure> {
    let tokens = match (line.text("text")?, line.token_ids("tokens")?) {
        (Some(text), None) => policy.text.tokenizer.encode(&text)?,
        (None, Some(tokens)) => tokens,
        _ => return Err("expected {\"text\": \"...\"} or {\"tokens\": [1, 2, ...]}".into()),
    };
    let (adapter, full) = (policy.adapter.as_ref(), Distribution::FULL);
    let logprobs = if tokens.len() < 2 {
        Vec::new()
    } else {
        (policy.decoder).sequence_log_probs(&tokens, adapter, &full)?
    };
    Ok(TokenLogprobs { tokens, logprobs })
}
