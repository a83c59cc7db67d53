//! Locates the executables and scripts of the external programs in a config, which are
//! `environment.command` and each reward's `command`.
//!
//! Programs run in the current folder, so relative paths in their commands are resolved there. A
//! file that doesn't exist there is looked for next to the config, like a dataset. A stored run's
//! programs run where they ran before, in [`RunConfig::working_folder`].

use std::path::{Path, PathBuf};

use tina_reward::RewardKind;

use super::{RunConfig, expand_home};

/// File extensions that identify a command's first argument as a script.
const SCRIPTS: [&str; 9] = ["py", "js", "mjs", "ts", "sh", "rb", "pl", "lua", "jl"];

/// Whether a file's extension is that of a scripting language.
pub fn is_script(path: &Path) -> bool {
    let ending = path.extension().unwrap_or_default();
    SCRIPTS.iter().any(|script| ending == *script)
}

/// A program or an API key that the config names, and that isn't there.
#[derive(Debug, thiserror::Error)]
pub enum MissingProgramOrKey {
    #[error("reward.{reward}.key_env: the environment variable {variable} isn't set")]
    Key { reward: usize, variable: String },
    #[error("environment.pass_env: the environment variable {0} isn't set")]
    PassedVariable(String),
    #[error("{key}: there is no {file} in {}", searched_folders(.current_folder, .config_folder))]
    Program {
        key: String,
        file: String,
        current_folder: PathBuf,
        config_folder: PathBuf,
    },
}

fn searched_folders(current: &Path, config: &Path) -> String {
    if current == config {
        return current.display().to_string();
    }
    format!(
        "{}, where tina is started, nor in {}, where the config is",
        current.display(),
        config.display()
    )
}

/// Returns the command line of each external reward or environment program, with the config key
/// that sets it. That of a Python function is only its file.
pub(super) fn commands(config: &mut RunConfig) -> impl Iterator<Item = (String, &mut [String])> {
    let rewards = config.reward.iter_mut().enumerate();
    let rewards = rewards.filter_map(|(at, reward)| match &mut reward.kind {
        RewardKind::External(program) => {
            Some((format!("reward.{at}.command"), &mut program.command[..]))
        }
        RewardKind::Python(python) => Some((
            format!("reward.{at}.path"),
            std::slice::from_mut(&mut python.path),
        )),
        _ => None,
    });
    let own = &mut config.environment.command[..];
    let advantage = config.algorithm.advantage_path.as_mut_slice();
    rewards.chain([
        ("environment.command".to_owned(), own),
        ("algorithm.advantage_path".to_owned(), advantage),
    ])
}

/// Rewrites a command's relative paths as absolute paths under `folder`, if the file exists there
/// and not in the current folder.
pub(super) fn find_files(command: &mut [String], folder: &Path) {
    for word in command {
        let beside = folder.join(expand_home(word));
        if looks_like_path(word) && !Path::new(word).exists() && beside.is_file() {
            *word = beside.display().to_string();
        }
    }
}

/// Does nothing unless the word names a file in the current folder.
fn make_absolute(word: &mut String) {
    if looks_like_path(word)
        && let Ok(path) = std::path::absolute(&*word)
        && path.is_file()
    {
        *word = path.display().to_string();
    }
}

/// Whether two dotted keys are the same, or one lies within the other.
fn overlap(one: &str, other: &str) -> bool {
    let mut parts = one.split('.').zip(other.split('.'));
    parts.all(|(one, other)| one == other)
}

fn looks_like_path(word: &str) -> bool {
    word.contains('/') || Path::new(word).extension().is_some()
}

/// Returns the path of the command's executable or script if that file is known to be missing, and
/// otherwise `None`.
fn missing<'a>(key: &str, command: &'a [String], folder: &Path) -> Option<&'a str> {
    required_files(key, command).find(|word| !folder.join(word).is_file())
}

/// Returns the words of a command that are known to be files.
fn required_files<'a>(key: &str, command: &'a [String]) -> impl Iterator<Item = &'a str> + use<'a> {
    let (program, arguments) = command.split_at(command.len().min(1));
    let first_argument = arguments.iter().find(|word| *word != "-u");
    let script = first_argument
        .filter(|word| is_script(Path::new(word)) && !word.contains(char::is_whitespace));
    let program = program
        .first()
        .filter(|program| key.ends_with("path") || program.contains('/'));
    program.into_iter().chain(script).map(String::as_str)
}

impl RunConfig {
    /// Whether a reward, the environment or the advantage function is the user's code.
    pub fn has_programs(&self) -> bool {
        commands(&mut self.clone()).any(|(_, command)| !command.is_empty())
    }

    /// Counts the programs' files that have a relative path. Returns `None` if `folder` lacks one of them.
    pub fn relative_programs_in(&self, folder: &Path) -> Option<usize> {
        let mut count = 0;
        for (key, command) in commands(&mut self.clone()) {
            for word in required_files(&key, command).filter(|word| Path::new(word).is_relative()) {
                if !folder.join(word).is_file() {
                    return None;
                }
                count += 1;
            }
            // The module of `python -m` may as well be installed.
            let module = command.iter().skip_while(|word| *word != "-m").nth(1);
            if let Some(top) = module.and_then(|name| name.split('.').next()) {
                let path = folder.join(top);
                count += usize::from(path.is_dir() || path.with_extension("py").is_file());
            }
        }
        Some(count)
    }

    /// Makes the programs run in `folder`, as those of the config `stored` did. A file that `sets` give,
    /// or that `stored` doesn't name, has been given by the user just now, in the current folder.
    pub fn run_programs_in(&mut self, folder: PathBuf, stored: &Self, sets: &[String]) {
        for (key, command) in commands(self) {
            let mut overridden = sets.iter().filter_map(|set| set.split_once('='));
            if overridden.any(|(set, _)| overlap(set.trim(), &key)) {
                for word in command {
                    make_absolute(word);
                }
            }
        }

        let mut stored = stored.clone();
        let known = commands(&mut stored).flat_map(|(_, command)| command.to_vec());
        let known: Vec<String> = known.collect();
        for word in commands(self).flat_map(|(_, command)| command) {
            if known.contains(word) || !looks_like_path(word) {
                continue;
            }
            // The run may have found this file next to its config.
            let mut absolute = known.iter().filter(|path| Path::new(path).is_absolute());
            match absolute.find(|path| Path::new(path).ends_with(&*word)) {
                Some(path) => word.clone_from(path),
                None => make_absolute(word),
            }
        }
        self.working_folder = folder;
    }

    /// Makes the paths of the programs' files independent of [`Self::working_folder`], and clears that.
    pub fn leave_working_folder(&mut self) {
        let folder = std::mem::take(&mut self.working_folder);
        for word in commands(self).flat_map(|(_, command)| command) {
            let path = folder.join(&*word);
            if looks_like_path(word) && path.is_file() {
                *word = path.display().to_string();
            }
        }
    }

    /// Returns the files that the commands of reward programs and environments name, each with the
    /// config key of its command.
    pub fn program_files(&self) -> Vec<(String, PathBuf)> {
        let mut files = Vec::new();
        for (key, command) in commands(&mut self.clone()) {
            let paths = command.iter().map(|word| self.working_folder.join(word));
            files.extend(
                paths
                    .filter(|path| path.is_file())
                    .map(|path| (key.clone(), path)),
            );
        }
        files
    }

    /// Checks that the programs of rewards and environments exist, in the current folder or next to
    /// `config_file`, and that the API keys of LLM judges are set. Call this only from commands
    /// that are about to run those programs or judges.
    pub fn check_programs_and_keys(&self, config_file: &Path) -> Result<(), MissingProgramOrKey> {
        for (at, reward) in self.reward.iter().enumerate() {
            if let RewardKind::LlmJudge(judge) = &reward.kind
                && let Some(name) = &judge.key_env
                && std::env::var_os(name).is_none_or(|key| key.is_empty())
            {
                return Err(MissingProgramOrKey::Key {
                    reward: at,
                    variable: name.clone(),
                });
            }
        }
        let mut passed = self.environment.pass_env.iter();
        if let Some(name) = passed.find(|name| std::env::var_os(name).is_none()) {
            return Err(MissingProgramOrKey::PassedVariable(name.clone()));
        }
        let here = std::env::current_dir().unwrap_or_default();
        let config_file = here.join(config_file);
        let beside = config_file.parent().unwrap_or(Path::new(""));
        for (key, command) in commands(&mut self.clone()) {
            let Some(file) = missing(&key, command, &self.working_folder) else {
                continue;
            };
            return Err(MissingProgramOrKey::Program {
                key,
                file: file.to_owned(),
                current_folder: here.join(&self.working_folder).components().collect(),
                config_folder: beside.to_owned(),
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn words(command: &[&str]) -> Vec<String> {
        command.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn files_are_found_beside_the_config_if_they_are_not_here() {
        let folder = tempfile::tempdir().unwrap();
        // Tests are started in this crate's folder, which has a `src/lib.rs`.
        fs::create_dir(folder.path().join("src")).unwrap();
        for name in ["game.py", "message", "src/lib.rs", "src/words.txt"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        let mut command = words(&[
            "python3",
            "game.py",
            "message",
            "src/lib.rs",
            "src/words.txt",
            "x.py",
        ]);
        find_files(&mut command, folder.path());
        let beside = |name: &str| folder.path().join(name).display().to_string();
        let expected = [
            "python3",
            &beside("game.py"),
            "message",
            "src/lib.rs",
            &beside("src/words.txt"),
            "x.py",
        ];
        assert_eq!(command, expected);
    }

    #[test]
    fn only_what_can_not_start_is_missing() {
        for (command, file) in [
            (&["python3", "game.py"][..], Some("game.py")),
            (&["python3", "-u", "game.py"], Some("game.py")),
            (&["./game", "a.py"], Some("./game")),
            (&["python3", "src/lib.rs"], None),
            (&["python3", "-m", "game.py"], None),
            (&["sh", "-c", "cd game; ./run.sh"], None),
            (&["docker", "run", "image", "game.py"], None),
            (&["game", "7"], None),
        ] {
            let words = words(command);
            let found = missing("environment.command", &words, Path::new(""));
            assert_eq!(found, file, "{command:?}");
        }
    }
}
