//! `tina completions`: generates shell completions and man pages from the clap definitions.

use std::{fs, path::PathBuf};

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::{Cli, Failure};

/// Where each shell looks for the completions of an installed program.
const SHELLS: [(Shell, &str); 3] = [
    (Shell::Bash, "share/bash-completion/completions"),
    (Shell::Fish, "share/fish/vendor_completions.d"),
    (Shell::Zsh, "share/zsh/site-functions"),
];

/// Install the man pages and the shell completions for bash, fish and zsh
///
/// Wheels and release archives already contain these files.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Installation prefix, such as ~/.local; the files are written below DIR/share
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let mut command = Cli::command();
    for (shell, folder) in SHELLS {
        let folder = create(args, folder)?;
        let file = clap_complete::generate_to(shell, &mut command, "tina", folder)?;
        println!("{}", file.display());
    }
    let folder = create(args, "share/man/man1")?;
    clap_mangen::generate_to(for_man_pages(Cli::command()), &folder)?;
    println!("{}", folder.join("tina*.1").display());
    Ok(())
}

/// Adapts a command and its subcommands to man pages.
fn for_man_pages(command: clap::Command) -> clap::Command {
    let command = match command.get_after_help().map(ToString::to_string) {
        // Man pages keep a line break only at a blank line.
        Some(notes) => command.after_help(notes.replace('\n', "\n\n")),
        None => command,
    };
    command
        // Otherwise every `tina help COMMAND` would get a man page too.
        .disable_help_subcommand(true)
        .mut_subcommands(for_man_pages)
}

fn create(args: &Args, subfolder: &str) -> Result<PathBuf, Failure> {
    let folder = args.folder.join(subfolder);
    fs::create_dir_all(&folder)
        .map_err(|error| format!("{} can't be created: {error}", folder.display()))?;
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn bash_completes_commands_and_flags() {
        let folder = tempfile::tempdir().unwrap();
        let args = Args {
            folder: folder.path().to_owned(),
        };
        run(&args).unwrap();
        let script = folder
            .path()
            .join("share/bash-completion/completions/tina.bash");
        for (typed, completed) in [("tina ev", "eval"), ("tina serve --lis", "--listen")] {
            let ask = r#"source "$0"; COMP_WORDS=($1); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
                _tina tina "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"; echo "${COMPREPLY[@]}""#;
            let output = Command::new("bash")
                .args(["-c", ask])
                .arg(&script)
                .arg(typed)
                .output()
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), completed);
        }
        assert!(
            folder
                .path()
                .join("share/man/man1/tina-run-report.1")
                .exists()
        );
    }
}
