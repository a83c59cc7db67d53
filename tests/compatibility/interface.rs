//! An interface as lines of names and types, and its comparison with the recorded ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::PathBuf,
};

use serde_json::Value;

/// The folder of the interfaces that are released. Its files never change.
const RELEASE: &str = "b4f79bc";
/// The folder of what was added since.
const ADDED: &str = "added";
/// When this variable is set, the tests write the files of [`ADDED`] anew.
const RECORD: &str = "TINA_RECORD_ADDED";

/// Everything by name, such as "flag `tina up --json`", with its type.
type Lines = BTreeMap<String, String>;

/// What one interface offers now.
#[derive(Default)]
pub(crate) struct Interface(Lines);

impl Interface {
    /// Adds a thing. `name`: its kind, and in backticks what people write.
    pub(crate) fn add(&mut self, name: impl Into<String>, kind: impl Into<String>) {
        self.0.insert(name.into(), kind.into());
    }

    /// Adds the fields of a JSON value, with all that is nested. `source`: what answers with it.
    pub(crate) fn add_fields(&mut self, source: &str, json: &Value) {
        self.add_nested(source, "", json);
    }

    fn add_nested(&mut self, source: &str, path: &str, json: &Value) {
        if let Value::Array(items) = json {
            let items = items.iter().filter(|item| item.is_object());
            items.for_each(|item| self.add_nested(source, &format!("{path}[]"), item));
        }
        for (name, value) in json.as_object().into_iter().flatten() {
            let dot = if path.is_empty() { "" } else { "." };
            let path = format!("{path}{dot}{name}");
            let known = self.0.entry(format!("field `{source}: {path}`"));
            let known = known.or_default();
            // Another answer may have it with another type.
            *known = joined(
                known.split(" | ").map(str::to_owned).chain([kind(value)]),
                " | ",
            );
            self.add_nested(source, &path, value);
        }
    }

    /// Compares the interface with its recorded files, called `name`.
    ///
    /// # Panics
    /// Something recorded is gone or has another type, or something is new and not recorded.
    pub(crate) fn check(self, name: &str) {
        let Self(now) = self;
        let released = read(RELEASE, name);
        let mut new = now.clone();
        new.retain(|name, _| !released.contains_key(name));
        if env::var_os(RECORD).is_some() {
            let file = file(ADDED, name);
            if new.is_empty() {
                let _ = fs::remove_file(file);
            } else {
                fs::write(file, text(&new)).unwrap();
            }
        }
        let added = read(ADDED, name);
        new.retain(|name, _| !added.contains_key(name));

        let mut problems = broken(&released, &now, &format!("of release {RELEASE}"));
        problems.extend(broken(
            &added,
            &now,
            "that was added since the last release",
        ));
        if !new.is_empty() {
            problems.push(format!(
                "new, and from the next release on a promise. If it shall be one, add these lines to \
                 tests/compatibility/{ADDED}/{name}.txt, or run\n  {RECORD}=1 cargo test -p tina \
                 compatibility\n{}",
                text(&new)
            ));
        }
        assert!(
            problems.is_empty(),
            "tests/compatibility/README.md says what to do:\n{}",
            problems.join("\n")
        );
    }
}

fn kind(json: &Value) -> String {
    let kind = match json {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "text",
        Value::Object(_) => "object",
        Value::Array(items) if items.is_empty() => "list",
        Value::Array(items) => {
            return format!("list of {}", joined(items.iter().map(kind), " or "));
        }
    };
    kind.to_owned()
}

/// Each once, in order.
fn joined(kinds: impl Iterator<Item = String>, by: &str) -> String {
    let kinds: BTreeSet<String> = kinds.filter(|kind| !kind.is_empty()).collect();
    Vec::from_iter(kinds).join(by)
}

/// What no longer is as it was recorded.
fn broken(recorded: &Lines, now: &Lines, since: &str) -> Vec<String> {
    let broken = recorded
        .iter()
        .filter_map(|(name, was)| match now.get(name) {
            None => Some(format!("the {name} {since} is gone")),
            Some(is) if !still_fits(was, is) => {
                Some(format!("the {name} {since} was \"{was}\" and is \"{is}\""))
            }
            Some(_) => None,
        });
    broken.collect()
}

/// Whether whoever goes by the type `was` gets on with `is`: no alternative is new, and no range narrower. What stands in
/// parentheses doesn't matter, and what was only ever seen as null may be anything.
fn still_fits(was: &str, is: &str) -> bool {
    let [was, is] = [was, is].map(|kind| kind.split(" (").next().unwrap_or_default());
    let [(was, was_range), (is, range)] =
        [was, is].map(|kind| kind.split_once("; ").unwrap_or((kind, "")));
    let [(was_low, was_high), (low, high)] = [was_range, range].map(bounds);
    let known = |one: &str| one.is_empty() || was.split(" | ").any(|known| alike(known, one));
    was == "null" || (low <= was_low && was_high <= high && is.split(" | ").all(known))
}

/// Whether two types are the same; an empty list may be one of anything.
fn alike(one: &str, other: &str) -> bool {
    let is_list = |kind: &str| kind.starts_with("list");
    one == other || (is_list(one) && is_list(other) && (one == "list" || other == "list"))
}

/// The lowest and highest number of a range in the words of `tina check --keys`; "": any number.
fn bounds(range: &str) -> (f64, f64) {
    let number = |text: &str| -> f64 { text.parse().unwrap_or_else(|_| panic!("{range:?}")) };
    if let Some((low, high)) = range
        .strip_prefix("between ")
        .and_then(|both| both.split_once(" and "))
    {
        return (number(low), number(high));
    }
    let (mut low, mut high) = (f64::NEG_INFINITY, f64::INFINITY);
    for part in range.split(", and ").filter(|part| !part.is_empty()) {
        if let Some(least) = part.strip_suffix(" or more") {
            low = number(least);
        } else if let Some(below) = part.strip_prefix("above ") {
            low = number(below).next_up();
        } else if let Some(above) = part.strip_prefix("below ") {
            high = number(above).next_down();
        } else {
            high = number(part.trim_end_matches(" at most"));
        }
    }
    (low, high)
}

fn file(folder: &str, name: &str) -> PathBuf {
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/compatibility");
    PathBuf::from(tests)
        .join(folder)
        .join(format!("{name}.txt"))
}

/// The lines of a recorded file; none where there is no file.
fn read(folder: &str, name: &str) -> Lines {
    let text = fs::read_to_string(file(folder, name)).unwrap_or_default();
    let split = |line: &str| match line.rsplit_once("`: ") {
        Some((name, kind)) => (format!("{name}`"), kind.to_owned()),
        None => (line.to_owned(), String::new()),
    };
    text.lines().map(split).collect()
}

fn text(lines: &Lines) -> String {
    let line = |(name, kind): (&String, &String)| {
        if kind.is_empty() {
            format!("{name}\n")
        } else {
            format!("{name}: {kind}\n")
        }
    };
    lines.iter().map(line).collect()
}
