//! Adds a tip to clap's error if an unknown command or flag has an equivalent in Tina. clap itself only
//! compares spellings.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use tina_config::RunConfig;

/// `command` is the first word after `tina`.
pub(crate) fn with_tip(mut error: clap::Error, tina: &clap::Command, command: &str) -> clap::Error {
    let command = tina.find_subcommand(command);
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => subcommand_tip(&error, command),
        ErrorKind::UnknownArgument => command.and_then(|command| flag_tip(&error, command)),
        _ => None,
    };

    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    error
}

fn subcommand_tip(error: &clap::Error, parent: Option<&clap::Command>) -> Option<String> {
    let word = error.get(ContextKind::InvalidSubcommand)?.to_string();
    if let Some(line) = equivalent_command(&word) {
        return Some(format!("use {line}"));
    }

    let is_below_run = parent.is_some_and(|parent| parent.get_name() == "run");
    let is_misspelled = error.get(ContextKind::SuggestedSubcommand).is_some();
    if word.ends_with(".toml") || word == "quickstart" || is_below_run && !is_misspelled {
        return Some("to train, use `tina up CONFIG`".to_owned());
    }
    None
}

fn equivalent_command(word: &str) -> Option<&'static str> {
    Some(match word {
        "start" | "fit" | "finetune" | "sft" | "grpo" => "`tina up CONFIG`",
        "stop" | "down" | "kill" | "cancel" => "`tina control stop RUN`",
        "scale" => "`tina control scale RUN --device DEVICES`",
        "drain" => "`tina control drain RUN --worker ID`",
        "pause" => "`tina control pause RUN`",
        "resume" | "continue" => {
            "`tina up CONFIG --resume`, or `tina control resume RUN` if the run is paused"
        }
        "fork" => "`tina up CONFIG --from RUN@15`",
        "chat" | "generate" | "predict" | "infer" => "`tina sample RUN`",
        "evaluate" | "test" | "benchmark" => "`tina eval RUN`",
        "merge" | "convert" => "`tina export RUN --out DIR`",
        "push" | "upload" => "`tina export RUN --out DIR --push ORG/NAME`",
        "list" | "ls" | "ps" | "runs" => "`tina status runs`",
        "watch" => "`tina status RUN --watch`",
        "dashboard" | "ui" | "logs" | "compare" => "`tina show`",
        "report" => "`tina run report RUN`",
        "rollouts" => "`tina run rollouts RUN`",
        "trace" => "`tina run trace RUN`",
        "new" => "`tina init DATASET`",
        "validate" | "config" => "`tina check CONFIG`",
        "worker" | "join" => "`tina rollout-worker --join FILE`",
        _ => return None,
    })
}

fn flag_tip(error: &clap::Error, command: &clap::Command) -> Option<String> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let name = flag.strip_prefix("--")?;
    let flags: Vec<&str> = command
        .get_arguments()
        .filter_map(clap::Arg::get_long)
        .collect();

    let equivalent = match name {
        "force" => "overwrite",
        "to" | "output" | "output-dir" => "out",
        "step" | "checkpoint" => "adapter",
        "port" | "host" => "listen",
        _ => name,
    };
    if flags.contains(&equivalent) {
        return Some(format!("use `--{equivalent}`"));
    }

    // If the name starts a real flag, as `--stop` does `--stop-after`, clap's suggestion is better.
    if !flags.contains(&"set") || flags.iter().any(|flag| flag.starts_with(name)) {
        return None;
    }
    let keys = RunConfig::keys_named(&name.replace('-', "_"));
    let overrides: Vec<String> = keys
        .iter()
        .map(|key| format!("`--set {key}=VALUE`"))
        .collect();
    if overrides.is_empty() {
        return None;
    }
    Some(format!("use {}", overrides.join(" or ")))
}
