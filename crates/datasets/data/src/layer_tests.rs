//! Checks that each module imports only from earlier layers, as the crate's overview lists them.

use std::{collections::HashMap, fs, path::Path};

use regex::regex;

const LAYERS: [&str; 11] = [
    "error",
    "repairs",
    "options",
    "formats",
    "conversion",
    "sources",
    "prompts",
    "suites",
    "dataset",
    "diagnostics",
    "synthetic",
];

fn layer_named(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| *layer == module)
}

/// Maps the names that the crate's root re-exports to the layers that define them.
fn reexports() -> HashMap<&'static str, usize> {
    let mut layers = HashMap::new();
    for statement in regex!(r"pub use (\w+)::([^;]*;)").captures_iter(include_str!("lib.rs")) {
        let (_, [module, names]) = statement.extract();
        let Some(layer) = layer_named(module) else {
            continue;
        };
        for found in regex!(r"(\w+)[,;}]").captures_iter(names) {
            let (_, [name]) = found.extract();
            layers.insert(name, layer);
        }
    }
    layers
}

/// Returns the first segment of each path in the `use` tree that `text` starts with.
fn first_segments(text: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    let mut depth = 0;
    for token in regex!(r"\w[\w:]*|[{}]").find_iter(text) {
        match token.as_str() {
            "{" => depth += 1,
            "}" => depth -= 1,
            path if depth <= 1 => segments.extend(path.split("::").next()),
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    segments
}

/// Returns the names from later layers that a file uses outside its comments and tests.
fn upward_imports(file: &str, text: &str) -> Vec<String> {
    let module: Vec<&str> = file
        .trim_end_matches(".rs")
        .trim_end_matches("/mod")
        .split('/')
        .collect();
    let own_layer = layer_named(module[0]).expect("LAYERS must list every module");
    let code = text.split("mod tests {").next().unwrap();
    let code = regex!(r"(?m)^ *//.*").replace_all(code, "");
    let code = code.replace(&"super::".repeat(module.len()), "crate::");

    let reexports = reexports();
    let mut upward = Vec::new();
    for name in code.split("crate::").skip(1).flat_map(first_segments) {
        let layer = layer_named(name).or(reexports.get(name).copied());
        if layer > Some(own_layer) {
            upward.push(name.to_owned());
        }
    }
    upward
}

#[test]
fn no_module_imports_from_a_later_layer() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let pattern = format!("{}/**/*.rs", glob::Pattern::escape(root.to_str().unwrap()));
    let paths: Vec<_> = glob::glob(&pattern).unwrap().map(Result::unwrap).collect();
    assert!(!paths.is_empty());

    for path in paths {
        let file = path.strip_prefix(&root).unwrap().to_str().unwrap();
        if file == "lib.rs" || file.ends_with("tests.rs") || file.ends_with("testing.rs") {
            continue;
        }
        let upward = upward_imports(file, &fs::read_to_string(&path).unwrap());
        assert!(
            upward.is_empty(),
            "{file} imports {upward:?} from a later layer"
        );
    }
}

#[test]
fn an_upward_import_is_found_however_it_is_written() {
    let text = "use crate::{DataError, rows::{Row, check}, Prompt}; super::super::sources::f();";
    assert_eq!(
        upward_imports("formats/csv.rs", text),
        ["Prompt", "sources"]
    );
    assert!(upward_imports("dataset/set.rs", text).is_empty());
}
