//! Checks that config keys stay compatible, by parsing the output of `tina check --keys`.

use super::{command_line::output, interface::Interface};

#[test]
fn config_keys_and_their_values_stay() {
    let mut config = Interface::default();
    let mut section = String::new();
    let mut required: Vec<String> = Vec::new();
    let reference = output(&["check", "--keys"]).expect("keys");
    let (reference, aliases) = reference.split_once("## Older names").unwrap();
    // A dummy heading is appended, so that the last real section is finished like the others.
    for line in reference.lines().chain(["## `[]`"]) {
        if let Some(title) = line
            .strip_prefix("## `[")
            .or(line.strip_prefix("### `kind = "))
        {
            if !section.is_empty() {
                for name in section_names(&section, aliases) {
                    config.add(format!("section `{name}`"), required.join(" | "));
                }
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
            for key in key_names(&section, name, aliases) {
                add_key(&mut config, &key, takes, unit, range);
            }
        }
    }
    config.check("config");
}

/// Looks a name up in the reference's table of older names.
fn older_name<'a>(name: &str, aliases: &'a str) -> Option<&'a str> {
    let end = format!("` | `{name}` |");
    aliases
        .lines()
        .find_map(|row| row.strip_suffix(&end)?.strip_prefix("| `"))
}

fn section_names<'a>(section: &'a str, aliases: &'a str) -> Vec<&'a str> {
    let older = older_name(&format!("[{section}]"), aliases);
    let mut names = vec![section];
    names.extend(older.map(|name| name.trim_matches(['[', ']'])));
    names
}

/// Returns every spelling of a key. The table of older names doesn't tell the kinds of reward apart.
fn key_names(section: &str, name: &str, aliases: &str) -> Vec<String> {
    let without_kind = section.split('.').next().unwrap();
    let older = older_name(&format!("{without_kind}.{name}"), aliases);
    let older = older.and_then(|path| path.rsplit('.').next());

    let mut keys = Vec::new();
    for section in section_names(section, aliases) {
        keys.push(format!("{section}.{name}"));
        keys.extend(older.map(|name| format!("{section}.{name}")));
    }
    keys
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
        // The recorded releases call examples problems.
        kind += &format!(", in {}", unit.replace("examples", "problems"));
    }
    if !range.is_empty() {
        kind += &format!("; {range}");
    }
    config.add(format!("key `{key}`"), kind);
}
