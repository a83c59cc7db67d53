//! Checks that config keys stay compatible, by parsing the output of `tina check --keys`.

use super::{command_line::output, interface::Interface};

#[test]
fn config_keys_and_their_values_stay() {
    let mut config = Interface::default();
    let mut section = String::new();
    let mut required: Vec<String> = Vec::new();
    let reference = output(&["check", "--keys"]).expect("keys");
    // A dummy heading is appended, so that the last real section is finished like the others.
    for line in reference.lines().chain(["## `[]`"]) {
        if let Some(title) = line
            .strip_prefix("## `[")
            .or(line.strip_prefix("### `kind = "))
        {
            if !section.is_empty() {
                config.add(format!("section `{section}`"), required.join(" | "));
            }
            required.clear();
            let name = title.trim_matches(['[', ']', '`', '"']);
            section = if line.starts_with("###") {
                format!("reward.{name}")
            } else {
                name.to_owned()
            };
        } else if let Some(row) = line.strip_prefix("| `") {
            let cells: Vec<&str> = row.split(" | ").collect();
            let [name, takes, default, unit, range, ..] = cells[..] else {
                panic!("a row of another form: {line}");
            };
            let name = name.trim_end_matches('`');
            if default == "required" {
                required.push(format!("needs {name}"));
            }
            add_key(
                &mut config,
                &format!("{section}.{name}"),
                takes,
                unit,
                range,
            );
        }
    }
    config.check("config");
}

fn add_key(config: &mut Interface, key: &str, takes: &str, unit: &str, range: &str) {
    // Each allowed value of a key is recorded separately, so that adding a value is not a breaking
    // change.
    let lists = [
        ("one of ", "one of its values"),
        ("a list of table of ", "a list of tables"),
        ("a list of \"", "a list of its values"),
    ];
    let list = lists.iter().find(|(words, _)| takes.starts_with(words));
    // The recorded releases call the same type a whole number, and always add its lower bound.
    let takes = if takes == "an integer" {
        "an integer, 0 or more"
    } else {
        takes
    };
    let mut kind = takes
        .replace("an integer", "a whole number")
        .replace("list of integer", "list of whole number");
    if let Some((words, short)) = list {
        for choice in takes.trim_start_matches(words).split(", ") {
            config.add(format!("value `{key}: {}`", choice.trim_matches('"')), "");
        }
        kind = (*short).to_owned();
    }
    if !unit.is_empty() {
        kind += &format!(", in {unit}");
    }
    if !range.is_empty() {
        kind += &format!("; {range}");
    }
    config.add(format!("key `{key}`"), kind);
}
