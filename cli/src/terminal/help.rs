//! Lists the commands of `tina --help` in groups, which clap can't do by itself.

use std::fmt::Write as _;

/// The heading and the commands of each group, the everyday ones first.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Everyday commands",
        &[
            "init", "try", "up", "status", "show", "sweep", "eval", "export",
        ],
    ),
    (
        "Commands that use a model",
        &["sample", "serve", "improve", "tinker", "logprobs"],
    ),
    (
        "Commands that inspect and check",
        &["check", "data", "reward", "verify", "play", "run", "doctor"],
    ),
    (
        "Cluster commands",
        &[
            "control",
            "coordinator",
            "rollout-worker",
            "learner",
            "learner-rank",
            "certs",
            "token",
        ],
    ),
    ("Other commands", &["completions"]),
];

/// Returns `tina` with a help text in which its commands are grouped.
pub(crate) fn with_grouped_commands(tina: clap::Command) -> clap::Command {
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}:");
        for name in names {
            let summary = tina
                .find_subcommand(name)
                .and_then(clap::Command::get_about);
            let summary = summary.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {name:width$}  {summary}");
        }
    }
    template += "\nOptions:\n{options}{after-help}";
    tina.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn the_help_lists_every_command_once_with_its_summary() {
        let mut tina = with_grouped_commands(Cli::command());
        let help = tina.render_long_help().to_string();
        let is_listed =
            |command: &&clap::Command| !command.is_hide_set() && command.get_name() != "help";
        let commands: Vec<_> = tina.get_subcommands().filter(is_listed).collect();
        let grouped: usize = GROUPS.iter().map(|(_, names)| names.len()).sum();
        assert_eq!(grouped, commands.len());
        for command in commands {
            let start = format!("  {}  ", command.get_name());
            let lines: Vec<_> = help
                .lines()
                .filter(|line| line.starts_with(&start))
                .collect();
            assert_eq!(lines.len(), 1, "add{start}to a group:\n{help}");
            let summary = command.get_about().unwrap().to_string();
            assert!(lines[0].ends_with(&summary), "{}", lines[0]);
        }
    }
}
