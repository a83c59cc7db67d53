//! Supports `[warmup]` as an older name for the `[sft]` config section.
//!
//! Every input is translated to `sft` before it is merged, so the two names can be mixed across files and
//! overrides. Stored configs and JSON keep `warmup`, because programs and earlier releases read them.

use tina_config_schema::{
    KeyError,
    tree::{Node, Tree},
};

pub(crate) const NAME: &str = "sft";
pub(crate) const STORED_NAME: &str = "warmup";

/// The name that a section has in stored configs and in JSON.
pub fn stored_section_name(section: &str) -> &str {
    if section == NAME {
        STORED_NAME
    } else {
        section
    }
}

/// Rewrites a leading `warmup` in a config key or `key=value` override to `sft`. For example,
/// `warmup.steps=5` becomes `sft.steps=5`.
pub fn with_documented_section(text: &str) -> String {
    match text.trim_start().strip_prefix(STORED_NAME) {
        Some(rest) if rest.trim_start().starts_with(['.', '=']) => format!("{NAME}{rest}"),
        _ => text.to_owned(),
    }
}

/// Renames the `[warmup]` section of a parsed config file to `[sft]`. A file with both sections is
/// rejected, because it is unclear which should take precedence.
pub(crate) fn rename_section(root: &mut Node) -> Result<(), KeyError> {
    let Tree::Table(entries) = &mut root.tree else {
        return Ok(());
    };
    let has_documented_name = entries.iter().any(|entry| entry.key == NAME);
    let Some(old) = entries.iter_mut().find(|entry| entry.key == STORED_NAME) else {
        return Ok(());
    };
    if has_documented_name {
        return Err(KeyError {
            place: Some(old.place),
            key: STORED_NAME.to_owned(),
            message:
                "this is the older name of [sft], and the file has both; move these keys to [sft]"
                    .to_owned(),
        });
    }
    NAME.clone_into(&mut old.key);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use crate::{ConfigError, RunConfig, Settings, Start};

    const REQUIRED: &str = "[run]\nname = 'r'\n[model]\nsource = 'hf:a/b'\n[data]\n\
                            source = 'hf:a/c'\n[[reward]]\nkind = 'numeric'\n";
    const NAMES: [&str; 2] = ["sft", "warmup"];

    fn parse(more: &str, sets: &[String]) -> Result<RunConfig, ConfigError> {
        let text = format!("{REQUIRED}{more}");
        RunConfig::parse(&text, "c.toml", Path::new("/"), sets, |_, _| {})
    }

    #[test]
    fn either_name_overrides_the_other() {
        for in_file in NAMES {
            let section = format!("[{in_file}]\nsteps = 3\nramp_steps = 2\n");
            for in_override in NAMES {
                let config = parse(&section, &[format!("{in_override}.steps=5")]).unwrap();
                assert_eq!((config.sft.steps, config.sft.ramp_steps), (5, 2));
                let config = parse(&section, &[format!("{in_override}={{steps=4}}")]).unwrap();
                assert_eq!(config.sft.steps, 4);
            }
        }
    }

    #[test]
    fn the_names_mix_across_extended_files_and_stored_configs() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("top.toml");
        for [below, above] in [["sft", "warmup"], ["warmup", "sft"]] {
            let base = format!("{REQUIRED}[{below}]\nsteps = 3\nramp_steps = 2\n");
            fs::write(folder.path().join("base.toml"), base).unwrap();
            fs::write(
                &path,
                format!("extends = 'base.toml'\n[{above}]\nsteps = 5\n"),
            )
            .unwrap();
            let sets = ["warmup={steps=1, lr=0.25}".to_owned()];
            let stored = Settings::resolve(&path, None, &sets, Start::New, |_, _| {}).unwrap();
            let resumed = Settings::resolve(&path, None, &[], Start::Resume(&stored), |_, _| {});
            let sft = resumed.unwrap().config.sft;
            assert_eq!((sft.steps, sft.ramp_steps, sft.lr), (5, 2, Some(0.25)));
        }
    }

    #[test]
    fn stored_configs_and_json_keep_the_older_name() {
        let config = parse("[sft]\nsteps = 3\n", &[]).unwrap();
        let stored = config.to_toml();
        assert!(stored.contains("\n[warmup]\nsteps = 3\n"), "{stored}");
        assert!(!stored.contains("[sft]"), "{stored}");
        assert_eq!(RunConfig::from_toml(&stored).unwrap(), config);
        assert!(config.keys().iter().any(|key| key.key == "warmup.steps"));
    }

    #[test]
    fn a_file_with_both_names_is_refused() {
        let error = parse("[sft]\nsteps = 3\n[warmup]\nlr = 0.1\n", &[]).unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("c.toml:11:2: warmup: "), "{error}");
    }

    #[test]
    fn the_learning_rate_warm_up_is_another_key() {
        let config = parse("", &["learner.warmup_steps=7".to_owned()]).unwrap();
        assert_eq!(
            (config.learner.warmup_steps, config.sft.steps),
            (Some(7), 0)
        );
    }
}
