//! Imports the file of `--reward`, and tells the user which of its functions have become rewards.
//! A file that the user hasn't named is never imported, because that runs its code.

use std::{cell::OnceCell, path::Path};

use tina_detect::RewardFunction;
use tina_scoring::python::inspection::{FileContents, FoundFunction, find_functions};

use crate::{Failure, block_on};

/// The file is imported when the draft needs it, because the user may first have to choose a
/// reading of the dataset that has a reward function.
#[derive(Default)]
pub(super) struct GivenRewardFile(OnceCell<Imported>);

struct Imported {
    path: String,
    contents: Result<FileContents, Failure>,
}

impl GivenRewardFile {
    /// Returns no function if the file doesn't exist yet, or can't be imported.
    pub(super) fn functions(&self, path: &str) -> Vec<RewardFunction> {
        if !Path::new(path).exists() {
            return Vec::new();
        }
        let imported = self.0.get_or_init(|| Imported {
            path: path.to_owned(),
            contents: block_on(async { Ok(find_functions(path).await?) }),
        });

        let for_draft = |found: &FoundFunction| RewardFunction {
            name: found.name.clone(),
            is_trl: found.is_trl,
            expects_prompt: found.expects_prompt,
            reads: found.reads.clone(),
        };
        let contents = imported.contents.iter();
        let functions = contents.flat_map(|contents| &contents.functions);
        functions.map(for_draft).collect()
    }

    /// Says what the user has to do before the run can start.
    pub(super) fn to_do(&self) -> Option<String> {
        let Imported { path, contents } = self.0.get()?;
        match contents {
            Ok(contents) if contents.functions.is_empty() => Some(format!(
                "no reward function was chosen from {path}. Set the reward's `function` in the config, or \
                 write compute_score (docs/rewards.md)"
            )),
            Ok(_) => None,
            Err(failure) => Some(format!(
                "{path} {failure}\nThe config therefore assumes a function compute_score. Once the file \
                 can be imported, repeat this command with --overwrite"
            )),
        }
    }

    pub(super) fn describe(&self) {
        let Some(Imported {
            path,
            contents: Ok(contents),
        }) = self.0.get()
        else {
            return;
        };
        let used = Vec::from_iter(contents.functions.iter().map(|found| found.name.as_str()));
        if !used.is_empty() {
            println!("rewards from {path}: {}", used.join(", "));
        }

        let mut reasons = Vec::new();
        for left_out in &contents.left_out {
            if !reasons.contains(&&left_out.reason) {
                reasons.push(&left_out.reason);
            }
        }
        for reason in reasons {
            let same = contents.left_out.iter().filter(|one| one.reason == *reason);
            let names = Vec::from_iter(same.map(|one| one.name.as_str()));
            println!("left out: {} ({reason})", names.join(", "));
        }
    }
}
