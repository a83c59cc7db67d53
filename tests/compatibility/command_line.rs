//! Checks that commands, arguments and flags stay compatible, by parsing each command's `--help`.

use super::interface::Interface;
use crate::fixtures::tina;

/// Flag values that `--help` mentions only in prose, so they can't be parsed from it.
const TOLD: [(&str, &[&str]); 2] = [
    ("check --gpu", &["a100", "h100", "h200", "l40s"]),
    ("token --role", &["learner", "operator", "reader", "worker"]),
];

/// The older spellings of flags, which `--help` omits, as it would list them, and with a valid value.
const OLDER_FLAGS: [(&str, &str, &str); 16] = [
    ("export", "--force", ""),
    ("export", "--to <DIR|FILE.gguf>", "out"),
    ("init", "--writer <URL>", "url"),
    ("init", "--writer-key-env <VARIABLE>", "KEY"),
    ("init", "--writer-max-tokens <TOKENS>", "1"),
    ("init", "--writer-model <NAME>", "name"),
    ("init", "--writer-out <FILE>", "file"),
    ("init", "--writer-price <INPUT,OUTPUT>", "1,2"),
    ("init", "--writer-rows <N>", "1"),
    ("init", "--writer-slots <N>", "1"),
    ("init", "--writer-timeout <SECONDS>", "1"),
    ("logprobs", "--run <DIR>", "run"),
    ("reward", "--fetch", ""),
    ("sample", "--run <DIR>", "run"),
    ("serve", "--ask-as-trained <single|every|never>", "never"),
    ("tinker", "--folder <DIR>", "folder"),
];

/// Runs `tina` with these arguments. Returns its stdout, or `None` if the command fails.
pub(crate) fn output(arguments: &[&str]) -> Option<String> {
    let output = tina().args(arguments).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    output.status.success().then_some(text)
}

/// Whether a heading of the help, such as "Cluster commands:", stands above a list of commands.
fn lists_commands(heading: &str) -> bool {
    heading.starts_with("Commands") || heading.ends_with(" commands:")
}

#[test]
fn commands_and_flags_stay() {
    let mut command_line = Interface::default();
    add_command(&mut command_line, &[]);
    for (flag, values) in TOLD {
        for value in values {
            let words: Vec<&str> = flag.split(' ').chain([*value, "--help"]).collect();
            if output(&words).is_some() {
                command_line.add(format!("value `tina {flag} {value}`"), "");
            }
        }
    }

    for (command, flag, value) in OLDER_FLAGS {
        let name = flag.split(' ').next().unwrap_or(flag);
        let line = format!("{command} {name} {value} --help");
        if output(&Vec::from_iter(line.split_whitespace())).is_some() {
            add_flag(&mut command_line, &[command], flag);
        }
    }
    if output(&["train", "--help"]) == output(&["up", "--help"]) {
        command_line.add("command `tina train`", "");
    }
    add_control_orders(&mut command_line);
    command_line.check("command-line");
}

/// The record has these subcommands of `tina control` as the values of its first argument, which
/// are typed in the same way. Flags could stand before them.
fn add_control_orders(interface: &mut Interface) {
    for order in ["pause", "resume", "stop"] {
        let words = ["control", "--token-file", "t", order, "a-run", "--help"];
        if output(&words).is_some() {
            interface.add(format!("value `tina control {order}`"), "");
            interface.add("argument 1 of `tina control`", "one (ORDER)");
            interface.add("argument 2 of `tina control`", "one (RUN)");
        }
    }
}

/// Records a command and all its subcommands in `interface`. `words` are the words after `tina`
/// that select the command.
fn add_command(interface: &mut Interface, words: &[&str]) {
    let command = [&["tina"], words].concat().join(" ");
    let help = output(&[words, &["--help"]].concat()).expect("help");
    let (mut section, mut argument) = ("", command.clone());
    for line in help.lines() {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if let Some(usage) = line.strip_prefix("Usage: ") {
            add_usage(interface, &command, usage);
        } else if indent == 0 && !text.is_empty() {
            section = text;
        } else if lists_commands(section) && indent == 2 && !text.starts_with("help ") {
            let name = text.split(' ').next().unwrap_or_default();
            add_command(interface, &[words, &[name]].concat());
        } else if section != "Arguments:" && (1..10).contains(&indent) && text.starts_with('-') {
            argument = add_flag(interface, words, text);
        }
        for value in possible_values(text, indent) {
            interface.add(format!("value `{argument} {value}`"), "");
        }
        if let Some((_, variable)) = text.split_once("[env: ") {
            let name = variable.split('=').next().unwrap_or_default();
            interface.add(format!("environment variable `{name}`"), "");
        }
    }
}

/// Parses a command's usage line. Records its positional arguments, and which arguments and flags
/// are required.
fn add_usage(interface: &mut Interface, command: &str, usage: &str) {
    let mut needs = Vec::new();
    let mut number = 0;
    let mut words = usage.strip_prefix(command).unwrap().split_whitespace();
    while let Some(word) = words.next() {
        let name = word.trim_end_matches("...");
        if name.starts_with("--") {
            // The record has the older spelling, with which `run.rs` exports.
            let is_renamed = command == "tina export" && name == "--out";
            needs.push(format!("needs {}", if is_renamed { "--to" } else { name }));
            // Skip the placeholder for the flag's value.
            words.next();
        } else if !["[OPTIONS]", "<COMMAND>"].contains(&name) {
            number += 1;
            if name.starts_with('<') {
                needs.push(format!("needs argument {number}"));
            }
            // With `--model`, the prompts of `tina sample` start in the place of the run.
            let is_list = word != name || (command == "tina sample" && number == 1);
            let count = if is_list { "any number" } else { "one" };
            let kind = format!("{count} ({})", name.trim_matches(['<', '>', '[', ']']));
            interface.add(format!("argument {number} of `{command}`"), kind);
        }
    }
    interface.add(format!("command `{command}`"), needs.join(" | "));
}

/// Records a flag from its line in the help, such as "-w, --set <KEY=VALUE>  Set a key". Returns
/// the flag prefixed with its command, such as `tina up --set`.
fn add_flag(interface: &mut Interface, words: &[&str], line: &str) -> String {
    let flag = &line[line.find("--").unwrap()..];
    let (name, rest) = flag.split_once(' ').unwrap_or((flag, ""));
    let command = [&["tina"], words, &[name]].concat().join(" ");
    if name == "--help" {
        return command;
    }
    let value = rest.split(['<', '>']).nth(1).unwrap_or_default();
    let kind = match rest.chars().next() {
        Some('<') => format!("a value ({value})"),
        Some('[') => format!("a value or none ({value})"),
        _ => "no value".to_owned(),
    };
    // The help doesn't show whether a flag is repeatable, so try passing it twice.
    let twice = [name, "1", name, "1", "--help"];
    if kind.starts_with("a value") && output(&[words, &twice].concat()).is_some() {
        interface.add(format!("repeatable flag `{command}`"), "");
    }
    interface.add(format!("flag `{command}`"), kind);
    // In the help, lower-case words are literal values and upper-case words are placeholders.
    let values = value
        .split('|')
        .filter(|value| *value == value.to_lowercase());
    for value in values.filter(|value| !value.is_empty()) {
        interface.add(format!("value `{command} {value}`"), "");
    }
    command
}

/// Returns the possible values of an argument that are listed in one line of its help.
fn possible_values(text: &str, indent: usize) -> Vec<&str> {
    if let Some((_, values)) = text.split_once("[possible values: ") {
        return values.trim_end_matches(']').split(", ").collect();
    }
    if indent < 10 {
        return Vec::new();
    }
    let value = text.strip_prefix("- ");
    value
        .iter()
        .filter_map(|value| value.split(':').next())
        .collect()
}
