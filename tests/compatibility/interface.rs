//! Describes a public interface, such as the command line, as a list of names and types, and
//! compares it with recorded snapshots.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{Read as _, Write as _},
    path::Path,
};

use serde_json::Value;

const RECORDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/compatibility");
/// The folder with the snapshots of the first recorded release. Its files never change.
const RELEASE: &str = "b4f79bc";
/// The folder with the snapshots of everything that was added since. Its files only grow.
const ADDED: &str = "added";
/// The environment variable that makes the tests append new items to [`ADDED`].
const RECORD: &str = "TINA_RECORD_ADDED";

/// Maps the name of each item in an interface, such as "flag `tina up --json`", to its type.
type Lines = BTreeMap<String, String>;

#[derive(Clone, Copy, PartialEq)]
enum NewItems {
    Report,
    Append,
}

/// The items (flags, keys, routes or fields) that a public interface has in the current build.
#[derive(Default)]
pub(crate) struct Interface(Lines);

impl Interface {
    /// Records an item and its type, `kind`. `name` is the item's category followed by what users
    /// type, as in "flag `tina up --json`".
    pub(crate) fn add(&mut self, name: impl Into<String>, kind: impl Into<String>) {
        self.0.insert(name.into(), kind.into());
    }

    /// Records all fields of a JSON value, including nested ones. `source` is the command or route
    /// that returned the value.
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
            // The same field may have different types in different responses, so all its types are
            // collected.
            *known = joined(
                known.split(" | ").map(str::to_owned).chain([kind(value)]),
                " | ",
            );
            self.add_nested(source, &path, value);
        }
    }

    /// Compares the interface with the snapshot files for `name`.
    ///
    /// # Panics
    /// Panics if a recorded item was removed or changed its type, or if a new item is not recorded
    /// yet.
    pub(crate) fn check(self, name: &str) {
        let new_items = match env::var_os(RECORD) {
            Some(_) => NewItems::Append,
            None => NewItems::Report,
        };
        let problems = self.compare(Path::new(RECORDS), name, new_items);
        assert!(
            problems.is_empty(),
            "tests/compatibility/README.md says what to do:\n{}",
            problems.join("\n")
        );
    }

    /// Returns the differences from the snapshots in the folder `records`.
    fn compare(&self, records: &Path, name: &str, new_items: NewItems) -> Vec<String> {
        let Self(now) = self;
        let added_file = records.join(format!("{ADDED}/{name}.txt"));
        let released = read(&records.join(format!("{RELEASE}/{name}.txt")));
        let added = read(&added_file);
        let mut problems = broken(&released, now, &format!("of release {RELEASE}"));
        problems.extend(broken(&added, now, &format!("of {ADDED}/{name}.txt")));

        let mut new = now.clone();
        new.retain(|name, _| !released.contains_key(name) && !added.contains_key(name));
        if new.is_empty() {
            return problems;
        }

        // The new name of a renamed item must not become a promise too.
        if new_items == NewItems::Append && problems.is_empty() {
            append(&added_file, &new);
        } else {
            problems.push(format!(
                "these items are new. To promise them, append these lines to \
                 tests/compatibility/{ADDED}/{name}.txt, or run\n  {RECORD}=1 cargo test -p tina \
                 compatibility\n{}",
                text(&new)
            ));
        }
        problems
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

/// Sorts and deduplicates the type names, and joins them with the separator `by`.
fn joined(kinds: impl Iterator<Item = String>, by: &str) -> String {
    let kinds: BTreeSet<String> = kinds.filter(|kind| !kind.is_empty()).collect();
    Vec::from_iter(kinds).join(by)
}

/// Returns an error message for each recorded item that was removed or changed incompatibly.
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

/// Returns whether the current type `is` is backward compatible with the recorded type `was`. It
/// must have no new alternative types, and no narrower numeric range. Text in parentheses is
/// ignored, and a field that was recorded only as null may now have any type.
fn still_fits(was: &str, is: &str) -> bool {
    let [was, is] = [was, is].map(|kind| kind.split(" (").next().unwrap_or_default());
    let [(was, was_range), (is, range)] =
        [was, is].map(|kind| kind.split_once("; ").unwrap_or((kind, "")));
    let [(was_low, was_high), (low, high)] = [was_range, range].map(bounds);
    let known = |one: &str| one.is_empty() || was.split(" | ").any(|known| alike(known, one));
    was == "null" || (low <= was_low && was_high <= high && is.split(" | ").all(known))
}

/// Returns whether two types match. The type of an empty list matches any list type.
fn alike(one: &str, other: &str) -> bool {
    let is_list = |kind: &str| kind.starts_with("list");
    one == other || (is_list(one) && is_list(other) && (one == "list" || other == "list"))
}

/// Parses a range as `tina check --keys` prints it, such as "between 0 and 1", into its lower and
/// upper bound. An empty string means an unbounded range.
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

fn append(path: &Path, lines: &Lines) {
    let mut file = fs::File::options()
        .create(true)
        .read(true)
        .append(true)
        .open(path)
        .unwrap();
    let mut recorded = String::new();
    file.read_to_string(&mut recorded).unwrap();
    if !recorded.is_empty() && !recorded.ends_with('\n') {
        writeln!(file).unwrap();
    }
    file.write_all(text(lines).as_bytes()).unwrap();
}

/// Reads a snapshot file. A missing file counts as empty.
fn read(file: &Path) -> Lines {
    let text = fs::read_to_string(file).unwrap_or_default();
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

#[test]
fn recording_only_appends() {
    const RECORDED: &str = "flag `--old`: text";
    let records = tempfile::tempdir().unwrap();
    let file = records.path().join(ADDED).join("flags.txt");
    fs::create_dir(records.path().join(ADDED)).unwrap();
    fs::write(&file, RECORDED).unwrap();

    let mut interface = Interface::default();
    let record =
        |interface: &Interface| interface.compare(records.path(), "flags", NewItems::Append);
    assert!(record(&interface)[0].contains("is gone"), "a removal");
    interface.add("flag `--new`", "text");
    assert!(record(&interface)[0].contains("is gone"), "a rename");
    interface.add("flag `--old`", "integer");
    assert!(
        record(&interface)[0].contains("was \"text\""),
        "another type"
    );

    interface.add("flag `--old`", "text (with a new note)");
    let reported = interface.compare(records.path(), "flags", NewItems::Report);
    assert!(reported[0].contains("flag `--new`: text"), "{reported:?}");
    assert_eq!(fs::read_to_string(&file).unwrap(), RECORDED);

    for _ in 0..2 {
        assert_eq!(record(&interface), [""; 0]);
        let expected = format!("{RECORDED}\nflag `--new`: text\n");
        assert_eq!(fs::read_to_string(&file).unwrap(), expected);
    }
}
