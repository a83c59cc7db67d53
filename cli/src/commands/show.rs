//! `tina show`: serves the dashboard for a folder of runs. This module also starts the dashboard
//! that `tina up` serves during training.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use tina_base::Role;
use tina_config::RunConfig;
use tina_coordinator::services::Services;
use tina_dashboard::{ModelApi, Runs, serve, serve_with_routes};
use tina_net::listener::{ListenOptions, ServerTls};
use tina_proto::v1::RunStatus;
use tokio::sync::watch;

use super::serve::RunLoader;
use crate::{
    Failure, arguments,
    cluster::connection::{self, PortToken},
    policy, shutdown,
};

/// Serve the dashboard: curves, completions, configs and logs of runs; chat with their models and
/// give feedback
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder of a run, or a folder that contains runs
    #[arg(default_value = "runs", value_parser = arguments::whole_run())]
    runs: PathBuf,
    /// Address and port to listen on. Port 0, or a port that is taken: any free port. Addresses other than
    /// loopback require TLS and a token (or --tls-client-ca)
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7460")]
    listen: String,
    #[command(flatten)]
    port: connection::Port,
    #[command(flatten)]
    compute: policy::Compute,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let runs = Runs::open(&arguments::run_folder(&args.runs))?.with_api(ModelApi::ByRun);
    let (options, token) = args.port.options(&args.listen)?;
    let (known, loader) = (runs.clone(), RunLoader::with_defaults(args.compute.clone()));
    let load = move |name: &str| {
        let folder = known.folder_of(name)?;
        loader.load(&arguments::open_run(&folder, None)?)
    };
    let models = |admission| tina_serve::lazy_model_router(load, admission);
    let text = token.as_ref().map(PortToken::text);
    let (url, _) = serve_with_routes(runs, &options, text, models).await?;
    println!("{url}  (Ctrl-C stops it)");
    if let Some(token) = &token {
        println!("{}", token.sign_in_hint(Role::Operator));
    }
    shutdown::requested(None).await;
    Ok(())
}

/// The dashboard of the run that this process coordinates.
pub(crate) struct RunDashboard {
    options: ListenOptions,
    token: Option<PortToken>,
    /// Whether the dashboard listens only on loopback.
    local: bool,
    status: watch::Sender<Arc<RunStatus>>,
    served: OnceLock<Runs>,
}

impl RunDashboard {
    /// Configures the dashboard with the coordinator's host, TLS and token settings. Returns `None`
    /// if the config disables the dashboard.
    pub(crate) fn from_config(config: &RunConfig) -> Result<Option<Self>, Failure> {
        let cluster = &config.cluster;
        if cluster.dashboard_port == 0 {
            return Ok(None);
        }
        let tls = ServerTls::read(&cluster.tls_cert, &cluster.tls_key, &cluster.tls_client_ca)?;
        let tls = tls.map(|tls| ServerTls {
            admits_readers: true,
            ..tls
        });
        let mut address: SocketAddr = cluster.listen.parse()?;
        address.set_port(cluster.dashboard_port.try_into()?);
        Ok(Some(Self {
            options: ListenOptions {
                address: address.to_string(),
                tls,
                insecure: cluster.insecure,
            },
            token: PortToken::read(Services::token_file(cluster)?)?,
            local: address.ip().is_loopback(),
            status: watch::Sender::default(),
            served: OnceLock::new(),
        }))
    }

    /// Starts the dashboard server, and returns a line to print with its URL or the error. A
    /// failure doesn't stop the training run.
    pub(crate) async fn open(&self, run_dir: &Path) -> String {
        // The other runs in the parent folder are shown only if the dashboard listens on loopback,
        // so that remote users see only this run.
        let all = if self.local { run_dir.parent() } else { None };
        let serve = async || -> Result<String, Failure> {
            let runs = Runs::open(all.unwrap_or(run_dir))?.with_status(self.status.subscribe());
            let runs = self.served.get_or_init(|| runs).clone();
            let token = self.token.as_ref().map(PortToken::text);
            Ok(serve(runs, &self.options, token).await?.0)
        };
        let name = run_dir.file_name().unwrap_or_default();
        let name = String::from_iter(form_urlencoded::byte_serialize(name.as_encoded_bytes()));
        match serve().await {
            Ok(url) => format!("dashboard: {url}/#run={name}{}", self.token_hint()),
            Err(error) => format!("the dashboard can't be served: {error}"),
        }
    }

    fn token_hint(&self) -> String {
        match &self.token {
            Some(token) => format!("\n{}", token.sign_in_hint(Role::Reader)),
            None => String::new(),
        }
    }

    pub(crate) fn publish_status(&self, status: Arc<RunStatus>) {
        self.status.send_replace(status);
    }

    /// Call this when the run has ended, and before the process exits.
    pub(crate) async fn wait_for_viewers(&self) {
        if let Some(runs) = self.served.get() {
            runs.wait_for_viewers().await;
        }
    }
}
