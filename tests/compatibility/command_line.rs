//! Commands, arguments and flags, from the `--help` of each command.

use super::interface::Interface;
use crate::support::tina;

/// Values of flags that help tells in its sentences alone.
const TOLD: [(&str, &[&str]); 2] = [
    ("check --gpu", &["a100", "h100", "h200", "l40s"]),
    ("token --role", &["learner", "operator", "reader", "worker"]),
];

/// What a command prints that ends well.
pub(crate) fn output(arguments: &[&str]) -> Option<String> {
    let output = tina().args(arguments).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    output.status.success().then_some(text)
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
    command_line.check("command-line");
}

/// Adds a command with all below it; `words`: what stands behind `tina`.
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
        } else if section == "Commands:" && indent == 2 && !text.starts_with("help ") {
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

/// Adds the arguments of a command, and which of them and of its flags it can't do without.
fn add_usage(interface: &mut Interface, command: &str, usage: &str) {
    let mut needs = Vec::new();
    let mut number = 0;
    let mut words = usage.strip_prefix(command).unwrap().split_whitespace();
    while let Some(word) = words.next() {
        let name = word.trim_end_matches("...");
        if name.starts_with("--") {
            needs.push(format!("needs {name}"));
            // Its value.
            words.next();
        } else if !["[OPTIONS]", "<COMMAND>"].contains(&name) {
            number += 1;
            if name.starts_with('<') {
                needs.push(format!("needs argument {number}"));
            }
            let count = if word == name { "one" } else { "any number" };
            let kind = format!("{count} ({})", name.trim_matches(['<', '>', '[', ']']));
            interface.add(format!("argument {number} of `{command}`"), kind);
        }
    }
    interface.add(format!("command `{command}`"), needs.join(" | "));
}

/// Adds a flag by its line in the help, such as "-w, --set <KEY=VALUE>  Set a key"; returns it with its command.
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
    // Help doesn't tell whether a flag may be given twice.
    let twice = [name, "1", name, "1", "--help"];
    if kind.starts_with("a value") && output(&[words, &twice].concat()).is_some() {
        interface.add(format!("repeatable flag `{command}`"), "");
    }
    interface.add(format!("flag `{command}`"), kind);
    // In small letters stand values, in large ones what a value is.
    let values = value
        .split('|')
        .filter(|value| *value == value.to_lowercase());
    for value in values.filter(|value| !value.is_empty()) {
        interface.add(format!("value `{command} {value}`"), "");
    }
    command
}

/// The values that a line of an argument's help lists.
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
