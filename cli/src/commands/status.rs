//! `tina status`: prints a run's progress and the state of its cluster.
//!
//! With `--watch`, `watch` follows the run. `view` shows its statuses on a terminal, and `lines`
//! prints them everywhere else.

mod events;
mod lines;
mod list;
pub(crate) mod text;
mod view;
mod watch;

use std::path::{Path, PathBuf};

use tina_base::Role;
use tina_dashboard::Runs;
use tina_proto::v1::{Phase, RunStatus};
use tina_run::{
    attempt::coordinator_address,
    folder::is_locked_by_coordinator,
    open::{Overrides, Run},
    status::status_from_folder,
};

use crate::{
    Failure,
    cluster::target::{Coordinator, Target, Unreachable},
    shutdown::Stopped,
};

/// Show the state of a run, or how it ended; or list the runs in a folder
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Keep showing progress until the run ends: in a terminal as a live view, which q closes, and
    /// otherwise line by line
    #[arg(long)]
    watch: bool,
    /// With --watch, exit as `tina up` does: with 0 if the run is done or has reached a limit, 1 if it
    /// failed or was killed, and 3 if it was stopped, or if you closed the view before its end
    #[arg(long, requires = "watch")]
    exit_status: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Text,
    Json,
}

/// Where a run's status comes from.
enum Source {
    Coordinator(Box<Coordinator>),
    Folder(Box<RunStatus>),
}

impl Source {
    fn status(&self) -> &RunStatus {
        match self {
            Self::Coordinator(coordinator) => &coordinator.status,
            Self::Folder(status) => status,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}: the run hasn't started yet")]
struct NotStarted(PathBuf);

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let format = if args.json {
        Format::Json
    } else {
        Format::Text
    };
    if let Some(folder) = args.target.folder()
        && !Run::exists(&folder)
        && let Ok(runs) = Runs::open(&folder)
    {
        if args.watch {
            return Err("--watch follows one run; `tina show` follows all runs of a folder".into());
        }
        return list::print(&runs, format);
    }

    if args.watch {
        let last = if format == Format::Text && view::is_available() {
            view::follow(&args.target).await?
        } else {
            lines::follow(&args.target, format).await?
        };
        return if args.exit_status {
            exit_like_run(&last)
        } else {
            Ok(())
        };
    }
    match find(&args.target).await {
        Ok(source) => show(source.status(), format),
        Err(error) if args.target.is_default() && error.is::<Unreachable>() => {
            Err(list::suggest_runs(Path::new("runs"), error, format))
        }
        Err(error) => Err(error),
    }
}

/// Asks the run's coordinator if there is one, and otherwise reads the run's folder.
async fn find(target: &Target) -> Result<Source, Failure> {
    let Some(folder) = target.folder() else {
        let coordinator = target.reach(Role::Reader).await?;
        return Ok(Source::Coordinator(Box::new(coordinator)));
    };

    let mut obstacle = "it is starting or exiting, or listens only on its own machine".to_owned();
    if coordinator_address(&folder).is_some() {
        match target.reach(Role::Reader).await {
            Ok(coordinator) => return Ok(Source::Coordinator(Box::new(coordinator))),
            // The run may have ended in the meantime.
            Err(error) if error.is::<Unreachable>() || coordinator_address(&folder).is_none() => {
                obstacle = error.to_string();
            }
            Err(error) => return Err(error),
        }
    }

    let mut status = read_folder(&folder)?;
    if status.end.is_none() {
        status.message =
            format!("this is the saved state, because the coordinator doesn't answer: {obstacle}");
    }
    Ok(Source::Folder(Box::new(status)))
}

fn read_folder(folder: &Path) -> Result<RunStatus, Failure> {
    if !Run::exists(folder) && is_locked_by_coordinator(folder) {
        return Err(NotStarted(folder.to_owned()).into());
    }
    let run = Run::open(folder, Overrides::default())?;
    let status = status_from_folder(folder, run.stored_config())?;
    status.ok_or_else(|| NotStarted(folder.to_owned()).into())
}

fn show(status: &RunStatus, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => println!("{}", text::to_json(status)),
        Format::Text => print!("{}", text::to_text(status)),
    }
    Ok(())
}

fn exit_like_run(last: &RunStatus) -> Result<(), Failure> {
    let Some(end) = &last.end else {
        return Err(Stopped.into());
    };
    let exit_status = end.exit_status;
    if exit_status == 0 {
        Ok(())
    } else if exit_status == u32::from(Stopped::EXIT_STATUS) {
        Err(Stopped.into())
    } else if last.phase() == Phase::Failed {
        Err("the run failed".into())
    } else {
        Err("the run was killed".into())
    }
}
