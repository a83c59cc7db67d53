use std::path::Path;

use tempfile::TempDir;

use crate::{ConfigError, RunConfig, Settings, Start};

/// Creates a temporary folder with these files.
fn folder(files: &[(&str, &str)]) -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        std::fs::write(path, text).expect("written");
    }
    folder
}

fn load(path: &Path, sets: &[&str]) -> Result<RunConfig, Vec<String>> {
    let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
    RunConfig::load(path, &sets, |_, _| {}).map_err(|error| match error {
        ConfigError::Invalid(problems) => problems,
        other => vec![other.to_string()],
    })
}

/// Returns the errors of an invalid config, without the temporary folder's path.
fn errors(folder: &TempDir, name: &str, sets: &[&str]) -> Vec<String> {
    let errors = load(&folder.path().join(name), sets).expect_err("refused");
    let path = format!("{}/", folder.path().display());
    errors
        .iter()
        .map(|error| error.replace(&path, ""))
        .collect()
}

const BASE: &str = "
[run]
name = \"base\"
steps = 30
[model]
source = \"models/small\"
[data]
source = \"problems.jsonl\"
chat_template = \"chat.jinja\"
[learner]
lr = 1e-6
beta2 = 0.95
[[reward]]
kind = \"numeric\"
[[reward]]
kind = \"boxed\"
weight = 2
";

#[test]
fn a_dataset_given_as_a_config_suggests_tina_init() {
    let folder = folder(&[("sums.jsonl", "{\"question\": \"1 + 1?\", \"answer\": 2}\n")]);
    let errors = errors(&folder, "sums.jsonl", &[]);
    assert!(errors[0].contains("tina init sums.jsonl"), "{errors:?}");
}

#[test]
fn the_quickstart_config_is_built_in() {
    let config = load(Path::new("quickstart"), &["run.steps=3"]).unwrap();
    assert_eq!(
        (config.run.name.as_str(), config.run.steps),
        ("quickstart", 3)
    );
}

#[test]
fn tables_are_merged_and_lists_replaced() {
    let folder = folder(&[
        ("base.toml", BASE),
        (
            "middle.toml",
            "extends = \"base.toml\"\n[learner]\nlr = 2e-6\n[run]\nname = \"middle\"",
        ),
        (
            "top.toml",
            "extends = \"middle.toml\"\nrun.name = \"top\"\n[[reward]]\nkind = \"boxed\"",
        ),
    ]);
    let config = load(&folder.path().join("top.toml"), &["learner.beta1=0.8"]).expect("valid");
    assert_eq!(config.run.name, "top");
    assert_eq!(config.run.steps, 30);
    let learner = &config.learner;
    assert_eq!(
        (learner.lr, learner.beta1, learner.beta2),
        (Some(2e-6), 0.8, 0.95)
    );
    assert_eq!(config.reward.len(), 1);
    assert_eq!(config.reward[0].weight, 1.0);
    // Each file of the chain is also a valid config by itself.
    let middle = load(&folder.path().join("middle.toml"), &[]).expect("valid");
    assert_eq!(
        (middle.run.name.as_str(), middle.reward.len()),
        ("middle", 2)
    );
}

#[test]
fn a_path_starts_from_the_file_that_it_stands_in() {
    let folder = folder(&[
        ("shared/base.toml", BASE),
        ("mine/token", ""),
        (
            "mine/top.toml",
            "extends = \"../shared/base.toml\"\ndata.source = \"own.jsonl\"",
        ),
    ]);
    let top = folder.path().join("mine/top.toml");
    let config = load(&top, &["cluster.token_file=token"]).expect("valid");
    let at = |path: &str| folder.path().join(path).display().to_string();
    assert_eq!(config.data.source, Some(at("mine/own.jsonl")));
    assert_eq!(config.model.source, at("mine/../shared/models/small"));
    assert_eq!(
        config.data.chat_template,
        Some(at("mine/../shared/chat.jinja"))
    );
    // Paths in overrides are relative to the config on the command line.
    assert_eq!(config.cluster.token_file, Some(at("mine/token")));
}

#[test]
fn an_error_names_the_file_that_it_is_in() {
    let wrong = BASE.replace("beta2", "beta3");
    let folder = folder(&[
        ("configs/base.toml", &wrong),
        (
            "configs/top.toml",
            "extends = \"base.toml\"\n[run]\nstpes = 1\nkeep_last = 0",
        ),
        ("configs/broken.toml", "extends = \"no.toml\"\n[run\n"),
        ("configs/on_broken.toml", "extends = \"broken.toml\""),
    ]);
    assert_eq!(
        errors(&folder, "configs/top.toml", &["lora.rank=0"]),
        [
            "configs/top.toml:3:1: run.stpes: unknown key; did you mean `steps`?",
            "configs/top.toml:4:1: run.keep_last: must be 1 or more",
            "configs/base.toml:12:1: learner.beta3: unknown key; did you mean `beta2`?",
            "--set lora.rank=0: lora.rank: must be between 1 and 4096",
        ]
    );
    let broken = errors(&folder, "configs/on_broken.toml", &[]);
    assert!(
        broken[0].starts_with("configs/broken.toml:2:"),
        "{broken:?}"
    );
}

#[test]
fn what_cannot_be_extended_is_refused_at_the_key() {
    let folder = folder(&[
        ("gone.toml", "extends = \"nowhere.toml\""),
        ("number.toml", "extends = 3"),
        ("itself.toml", "\nextends = \"./itself.toml\""),
        ("a.toml", "extends = \"b.toml\""),
        ("b.toml", "extends = \"c.toml\""),
        ("c.toml", "extends = \"b.toml\""),
        ("base.toml", BASE),
    ]);
    let gone = errors(&folder, "gone.toml", &[]);
    assert!(
        gone[0].starts_with("gone.toml:1:11: extends: nowhere.toml can't be read"),
        "{gone:?}"
    );
    let number = errors(&folder, "number.toml", &[]);
    assert!(number[0].contains("number.toml:1:11: extends: expected a config file"));
    assert_eq!(
        errors(&folder, "itself.toml", &[]),
        ["itself.toml:2:11: extends: the files form a cycle: itself.toml -> ./itself.toml"]
    );
    assert_eq!(
        errors(&folder, "a.toml", &[]),
        ["c.toml:1:11: extends: the files form a cycle: b.toml -> c.toml -> b.toml"]
    );
    assert_eq!(
        errors(&folder, "base.toml", &["extends=a.toml"]),
        [
            "--set extends=a.toml: extends: must be written in the config file; --set can't change it"
        ]
    );
}

#[test]
fn an_overlong_extends_chain_is_rejected() {
    let files: Vec<_> = (0..20)
        .map(|n| (format!("{n}.toml"), format!("extends = \"{}.toml\"", n + 1)))
        .collect();
    let files: Vec<(&str, &str)> = files
        .iter()
        .map(|(n, t)| (n.as_str(), t.as_str()))
        .collect();
    let tower = folder(&files);
    assert_eq!(
        errors(&tower, "0.toml", &[]),
        ["15.toml:1:11: extends: a chain of configs may have at most 16 files"]
    );
}

#[test]
fn an_explained_config_names_the_origin_of_values_and_parses_again() {
    let folder = folder(&[
        ("base.toml", BASE),
        (
            "top.toml",
            "extends = \"base.toml\"\n[run]\nname = \"top\"\n[data]\nsystem_prompt = \"a\\nb # c\"",
        ),
    ]);
    let path = folder.path().join("top.toml");
    let text =
        RunConfig::explain(&path, None, &["learner.lr=1e-5".to_owned()], |_, _| {}).expect("valid");
    let short = text.replace(&format!("{}/", folder.path().display()), "");
    for line in [
        "name = \"top\"  # top.toml:3",
        "steps = 30  # base.toml:4",
        "seed = 42",
        "lr = 0.00001  # --set",
        "weight = 2.0  # base.toml:17",
    ] {
        assert!(
            short.lines().any(|l| l.replace("1e-5", "0.00001") == line),
            "{line}\n{short}"
        );
    }
    let again =
        RunConfig::parse(&text, "again.toml", Path::new("/"), &[], |_, _| {}).expect("valid");
    let config = load(&path, &["learner.lr=1e-5"]).expect("valid");
    assert_eq!(again, config);
}

/// Returns the absolute form of a path in the current folder. Tests run in this crate's folder, so
/// they can use the crate's own files as inputs.
fn in_current_folder(path: &str) -> String {
    let folder = std::env::current_dir().expect("a current folder");
    folder.join(path).display().to_string()
}

#[test]
fn a_path_of_an_override_is_also_looked_for_in_the_current_folder() {
    let folder = folder(&[("run.toml", BASE), ("Cargo.toml", "")]);
    let file = folder.path().join("run.toml");
    for path in ["src", "src/lib.rs", "src/*.rs"] {
        let config = load(&file, &[&format!("data.source={path}")]).expect("valid");
        assert_eq!(config.data.source, Some(in_current_folder(path)));
    }
    let sets = [
        "model.source=src",
        "cluster.token_file=src/lib.rs",
        "data.chat_template=Cargo.toml",
    ];
    let config = load(&file, &sets).expect("valid");
    assert_eq!(config.model.source, in_current_folder("src"));
    assert_eq!(
        config.cluster.token_file,
        Some(in_current_folder("src/lib.rs"))
    );
    // A file next to the config takes precedence over a file of the same name in the current
    // folder.
    let template = folder.path().join("Cargo.toml").display().to_string();
    assert_eq!(config.data.chat_template, Some(template));
}

#[test]
fn a_path_in_neither_folder_is_reported_with_both() {
    let folder = folder(&[("run.toml", BASE), ("part-07.jsonl", "")]);
    let file = folder.path().join("run.toml");
    load(&file, &["data.source=part-{07..09}.jsonl"]).expect("valid");
    let errors = load(&file, &["data.source=none-*.jsonl"]).expect_err("refused");
    let expected = format!(
        "--set data.source=none-*.jsonl: data.source: there is no none-*.jsonl in {}, where the config is, nor in {}, \
         the current folder",
        folder.path().display(),
        std::env::current_dir().expect("a current folder").display()
    );
    assert_eq!(errors, [expected]);
}

#[test]
fn a_resumed_run_keeps_the_paths_that_it_started_with() {
    let folder = folder(&[("run.toml", BASE)]);
    let file = folder.path().join("run.toml");
    let mut sets = vec!["data.source=Cargo.toml".to_owned()];
    let started = Settings::resolve(&file, None, &sets, Start::New, |_, _| {}).expect("valid");
    std::fs::write(folder.path().join("Cargo.toml"), "").expect("written");
    sets.push("lora.init_from=deleted".to_owned());
    RunConfig::locate(&file, &sets).expect("valid");
    let resumed = Settings::resolve(&file, None, &sets, Start::Resume(&started), |_, _| {});
    assert_eq!(
        resumed.expect("valid").config.data.source,
        Some(in_current_folder("Cargo.toml"))
    );
}

#[test]
fn a_file_or_an_override_unsets_an_inherited_key_section_or_list_item() {
    let top = "extends = 'base.toml'\nlearner = { unset = true }\n[data]\nchat_template = { unset = true }";
    let folder = folder(&[("base.toml", BASE), ("top.toml", top)]);
    let base = folder.path().join("base.toml");
    let top = folder.path().join("top.toml");

    let config = load(&top, &[]).unwrap();
    assert_eq!(config.data.chat_template, None);
    assert_eq!((config.learner.lr, config.run.steps), (None, 30));
    let sets = ["learner={unset=true}", "data.chat_template={unset=true}"];
    assert_eq!(load(&base, &sets).unwrap(), config);

    let set_again = load(&top, &["learner.lr=0.5"]).unwrap().learner;
    assert_eq!(
        (set_again.lr, set_again.beta2),
        (Some(0.5), config.learner.beta2)
    );

    let sets = ["reward.0={unset=true}", "reward.1.weight={unset=true}"];
    let expected = load(&base, &["reward=[{kind='boxed'}]"]).unwrap();
    assert_eq!(load(&base, &sets).unwrap(), expected);

    let stored = Settings::resolve(&base, None, &[], Start::New, |_, _| {}).unwrap();
    let resumed = Settings::resolve(&top, None, &[], Start::Resume(&stored), |_, _| {})
        .unwrap()
        .config;
    assert_eq!(
        (resumed.data.chat_template, resumed.learner.lr),
        (None, None)
    );
}

#[test]
fn unsetting_a_misspelled_or_required_key_is_an_error() {
    let folder = folder(&[("base.toml", BASE)]);
    for (key, expected) in [
        ("data.chat_templat", "did you mean `chat_template`?"),
        ("reward.0.wieght", "did you mean `weight`?"),
        ("lerner", "did you mean [learner]?"),
        ("model.source", "model.source"),
    ] {
        let errors = errors(&folder, "base.toml", &[&format!("{key}={{unset=true}}")]);
        assert!(errors[0].contains(expected), "{errors:?}");
    }
}
