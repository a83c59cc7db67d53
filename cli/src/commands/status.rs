//! `tina status`: prints a run's progress and the state of its cluster.

use std::path::{Path, PathBuf};

use tina_dashboard::{RunListEntry, Runs};
use tina_net::{
    auth::Role,
    client::{ClientOptions, STREAM_OPEN_DEADLINE, call, connect, reason, status_client},
};
use tina_proto::v1;
use tina_run::{Overrides, Run};
use tina_run_state::{folder::ADDRESS_FILE, summary::status_of_ended_run};
use tokio::time::timeout;
use tonic::{Request, transport::Channel};

use super::report;
use crate::{Failure, connection, progress::Progress, status_text, words};

/// Unrelated runs differ in more settings than fit into a line. `--json` has all of them.
const MAX_LISTED_SETTINGS: usize = 4;
const MAX_VALUE_CHARACTERS: usize = 30;

/// Selects a coordinator by its run's folder or by its address.
#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// Folder of the run on this machine, e.g. runs/quickstart, or its name under runs/
    #[arg(value_name = "RUN_DIR", conflicts_with = "coordinator")]
    run_dir: Option<PathBuf>,
    /// Address of the coordinator [default: http://127.0.0.1:7461]
    #[arg(long, value_name = "URL")]
    coordinator: Option<String>,
    #[command(flatten)]
    credentials: connection::Credentials,
}

impl Target {
    pub(crate) fn client_options(&self, role: Role) -> Result<ClientOptions, Failure> {
        let url = self.coordinator.as_deref();
        match (self.folder(), url.unwrap_or("http://127.0.0.1:7461")) {
            (Some(run_dir), _) => connection::options_for_run(&run_dir, &self.credentials, role),
            (None, url) => self.credentials.client_options(url, role),
        }
    }

    fn folder(&self) -> Option<PathBuf> {
        self.run_dir.as_deref().map(report::folder)
    }
}

/// Show the state of a run, or how it ended; or list the runs in a folder
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Keep showing progress until the run ends
    #[arg(long)]
    watch: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let folder = args.target.folder();
    if let Some(folder) = &folder
        && !Run::exists(folder)
        && let Ok(runs) = Runs::open(folder)
    {
        return list_runs(&runs, args);
    }
    // A running coordinator keeps a file with its address in the run's folder, so if the file is
    // missing, the run isn't running.
    let ended = folder.filter(|run| run.is_dir() && !run.join(ADDRESS_FILE).exists());
    if let Some(run) = ended {
        return show(&ended_run(&run)?, args.json);
    }
    let options = args.target.client_options(Role::Reader)?;
    let channel = match (connect(&options).await, args.target.folder()) {
        // The coordinator crashed and left its address file behind.
        (Err(_), Some(run)) => return show(&ended_run(&run)?, args.json),
        (channel, _) => channel?,
    };
    if args.watch {
        return watch(channel, &options, args.json).await;
    }
    let mut client = status_client(channel, options.interceptor()?);
    let status = client.get_status(call(v1::StatusRequest {})).await;
    let status = status.map_err(|status| reason(&status))?;
    show(status.get_ref(), args.json)
}

/// Prints a line for each run in a folder, with the settings in which the runs differ.
fn list_runs(runs: &Runs, args: &Args) -> Result<(), Failure> {
    if args.watch {
        return Err("--watch follows one run; `tina show` follows all runs of a folder".into());
    }
    let runs = runs.list()?;
    if args.json {
        for run in &runs {
            println!("{}", serde_json::to_string(run)?);
        }
        return Ok(());
    }
    let mut rows = vec![["RUN", "STATE", "STEP", "ACCURACY", "SETTINGS"].map(str::to_owned)];
    rows.extend(runs.iter().map(run_row));
    println!("{}", words::columns(&rows).join("\n"));
    Ok(())
}

fn run_row(run: &RunListEntry) -> [String; 5] {
    let settings = run.settings.iter().take(MAX_LISTED_SETTINGS);
    let mut settings: Vec<String> = settings
        .map(|(key, value)| setting_text(key, value))
        .collect();
    if run.settings.len() > MAX_LISTED_SETTINGS {
        settings.push(format!(
            "and {} more",
            run.settings.len() - MAX_LISTED_SETTINGS
        ));
    }
    let planned = run.planned.map(|steps| format!("/{steps}"));
    let state = run.state.map(|state| format!("{state:?}").to_lowercase());
    [
        run.name.clone(),
        state.unwrap_or_else(|| "unreadable".to_owned()),
        format!("{}{}", run.done, planned.unwrap_or_default()),
        run.accuracy
            .map_or("-".to_owned(), |share| format!("{:.1} %", 100.0 * share)),
        run.error.clone().unwrap_or_else(|| settings.join(" ")),
    ]
}

/// A value may be a prompt of many lines, so it is shortened to a part of one.
fn setting_text(key: &str, value: &str) -> String {
    let value = value.replace(char::is_control, " ");
    match value.char_indices().nth(MAX_VALUE_CHARACTERS) {
        Some((end, _)) => format!("{key}={}...", &value[..end]),
        None => format!("{key}={value}"),
    }
}

/// Reconstructs the status from the folder of a run that has no live coordinator.
fn ended_run(run: &Path) -> Result<v1::RunStatus, Failure> {
    let opened = Run::open(run, Overrides::default())
        .map_err(|error| format!("{}: can't be read as a run folder: {error}", run.display()))?;
    let status = status_of_ended_run(run, opened.stored_config())?;
    status.ok_or_else(|| format!("{}: the run hasn't started", run.display()).into())
}

fn show(status: &v1::RunStatus, json: bool) -> Result<(), Failure> {
    if json {
        println!("{}", status_text::to_json(status)?);
    } else {
        print!("{}", status_text::to_text(status));
    }
    Ok(())
}

async fn watch(channel: Channel, options: &ClientOptions, json: bool) -> Result<(), Failure> {
    let mut client = status_client(channel, options.interceptor()?);
    // The stream has no deadline, because it lasts as long as the run. Keep-alive pings detect a
    // dead coordinator.
    let request = Request::new(v1::WatchStatusRequest { interval_ms: 1000 });
    let mut stream = timeout(STREAM_OPEN_DEADLINE, client.watch_status(request))
        .await
        .map_err(|_| "the coordinator isn't responding")?
        .map_err(|status| reason(&status))?
        .into_inner();
    let mut progress = Progress::new(json);
    let mut first = true;
    while let Some(status) = stream.message().await.map_err(|status| reason(&status))? {
        if json {
            println!("{}", status_text::to_json(&status)?);
        } else if std::mem::take(&mut first) {
            print!("{}", status_text::to_text(&status));
            progress.skip(&status);
        }
        progress.update(&status);
        if matches!(status.phase(), v1::Phase::Done | v1::Phase::Failed) {
            drop(progress);
            if !json {
                print!("{}", status_text::to_text(&status));
            }
            break;
        }
    }
    Ok(())
}
