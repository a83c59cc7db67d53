//! Arguments and helpers for finding the coordinator and authenticating to it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tina_base::{Role, device::DeviceName, shell, token::read_token};
use tina_net::{
    auth::{role_of_token, token_file_for, token_for},
    client::{ClientIdentity, ClientOptions},
    listener::{ListenOptions, ServerTls},
    tls::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE, read_pem},
};
use tina_run::{
    attempt,
    folder::{CONFIG_FILE, is_locked_by_coordinator},
    open::load_stored_config,
};
use tokio::time::Instant;

use crate::{Failure, arguments::run_folder, cpu_threads::SharedThreads};

const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long, by default, a learner or rollout worker started with `--run` waits for the coordinator to write its
/// address file, and how often it checks for the file.
const RUN_DEADLINE: Duration = Duration::from_secs(600);
const RUN_INTERVAL: Duration = Duration::from_secs(1);

/// Authentication arguments of every command that connects to a coordinator.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Credentials {
    /// File with the cluster's secret or this role's token [default: the environment variable TINA_TOKEN]
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Certificate authority (PEM) that signed the server's certificate; turns on TLS
    #[arg(long, value_name = "FILE", env = CA_VARIABLE)]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate (PEM) of this role, for servers that require one (mutual TLS)
    #[arg(long, value_name = "FILE", env = CERT_VARIABLE, requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key (PEM) of --cert
    #[arg(long, value_name = "FILE", env = KEY_VARIABLE, requires = "cert")]
    pub(crate) key: Option<PathBuf>,
}

impl Credentials {
    pub(crate) fn is_empty(&self) -> bool {
        let files = [&self.token_file, &self.ca, &self.cert, &self.key];
        files.iter().all(|file| file.is_none())
    }

    /// Returns the options for connecting to `url` in the given client role, such as worker or
    /// learner. The client sends that role's token, never the cluster's secret.
    pub(crate) fn client_options(&self, url: &str, role: Role) -> Result<ClientOptions, Failure> {
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Some(ClientIdentity {
                cert_pem: read_pem(cert)?,
                key_pem: read_pem(key)?,
            }),
            _ => None,
        };
        let token_file = token_file_for(url, self.token_file.as_deref())?;
        let token = read_token(token_file.as_deref())?;
        Ok(ClientOptions {
            url: url.to_owned(),
            token: token.map(|token| token_for(role, &token)),
            ca_pem: self.ca.as_ref().map(read_pem).transpose()?,
            identity,
            ..ClientOptions::default()
        })
    }
}

/// TLS and authentication arguments of the HTTP servers.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Port {
    /// File with the secret or access token that clients must send [default: the environment variable TINA_TOKEN]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Certificate chain (PEM) of this server; turns on TLS
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Certificate authority (PEM) that must have signed the clients' certificates (mutual TLS)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_client_ca: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS, on a network that you trust
    #[arg(long)]
    insecure: bool,
}

impl Port {
    /// Returns the listener options for `address`, and the token that clients must send.
    pub(crate) fn options(
        &self,
        address: &str,
    ) -> Result<(ListenOptions, Option<PortToken>), Failure> {
        let options = ListenOptions {
            address: address.to_owned(),
            tls: ServerTls::read(&self.tls_cert, &self.tls_key, &self.tls_client_ca)?,
            insecure: self.insecure,
        };
        let mut file = self.token_file.clone();
        if self.tls_client_ca.is_none() {
            file = token_file_for(address, file.as_deref())?;
        }
        Ok((options, PortToken::read(file)?))
    }
}

/// The token that the clients of a port must send.
pub(crate) struct PortToken {
    text: String,
    /// This is `None` if the token is from `TINA_TOKEN`.
    file: Option<PathBuf>,
}

impl PortToken {
    pub(crate) fn read(file: Option<PathBuf>) -> Result<Option<Self>, Failure> {
        Ok(read_token(file.as_deref())?.map(|text| Self { text, file }))
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns a shell expression that expands to the token, so that printed commands don't reveal
    /// it.
    pub(crate) fn for_shells(&self) -> String {
        match &self.file {
            Some(file) => format!("$(cat '{}')", file.display()),
            None => "$TINA_TOKEN".to_owned(),
        }
    }

    /// Returns a line that says how to get the token with which a browser signs in.
    pub(crate) fn sign_in_hint(&self, role: Role) -> String {
        if role_of_token(&self.text).is_some() {
            return format!("  its token: echo {}", self.for_shells());
        }
        let Some(file) = &self.file else {
            return format!("  its token: tina token --role {role}");
        };
        let file = shell::argument(&file.to_string_lossy());
        format!("  its token: tina token --role {role} --token-file {file}")
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Reconnect {
    /// Exit after this many seconds without a connection, at the start or after losing it [default: 120, and 600 until
    /// the folder of --run has an address]
    #[arg(long, value_name = "SECONDS")]
    reconnect_timeout: Option<u32>,
}

impl Reconnect {
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout_or(RECONNECT_TIMEOUT)
    }

    fn timeout_or(&self, default: Duration) -> Duration {
        let seconds = self.reconnect_timeout.map(u64::from);
        seconds.map_or(default, Duration::from_secs)
    }
}

/// Command-line arguments of a learner or rollout worker that joins a run.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Join {
    /// Address of the coordinator, e.g. http://127.0.0.1:7461
    #[arg(long, value_name = "URL", required_unless_present = "run")]
    pub(crate) coordinator: Option<String>,
    /// Folder of the run, or its name under runs/, instead of --coordinator: waits for the
    /// coordinator to write its address there (cluster.advertise)
    #[arg(long, value_name = "DIR", conflicts_with = "coordinator")]
    run: Option<PathBuf>,
    /// Device to compute on: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps
    #[arg(long, default_value = "cpu")]
    pub(crate) device: DeviceName,
    /// Name of this process, unique in the run [default: from host name, process id and a random part]
    #[arg(long, value_name = "NAME")]
    pub(crate) id: Option<String>,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    pub(crate) reconnect: Reconnect,
    #[command(flatten)]
    pub(crate) threads: SharedThreads,
    /// Exit when the parent process with this id exits
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) exit_with_parent: Option<u32>,
    /// Join only the run with this id
    #[arg(long, value_name = "ID", hide = true, conflicts_with = "run")]
    run_id: Option<String>,
}

impl Join {
    /// Returns the connection options. With `--run`, this waits until the coordinator has written
    /// its address, and every reconnect reads the folder again.
    pub(crate) async fn client_options(&self, role: Role) -> Result<ClientOptions, Failure> {
        let Some(run) = self.run.clone() else {
            let coordinator = self.coordinator.as_deref().unwrap_or_default();
            let mut options = self.credentials.client_options(coordinator, role)?;
            options.run_id.clone_from(&self.run_id);
            return Ok(options);
        };

        // The folder may not exist yet, so its name is resolved again at each attempt.
        if attempt::coordinator_address(&run_folder(&run)).is_none() {
            tracing::info!("waiting for a coordinator in {}", run.display());
        }
        let until = Instant::now() + self.reconnect.timeout_or(RUN_DEADLINE);
        let mut options = loop {
            match options_for_run(&run_folder(&run), &self.credentials, role) {
                Err(_) if Instant::now() < until => tokio::time::sleep(RUN_INTERVAL).await,
                found => break found?,
            }
        };

        let credentials = self.credentials.clone();
        options.locator = Some(Arc::new(move |_| {
            options_for_run(&run_folder(&run), &credentials, role)
                .map_err(|error| error.to_string().into())
        }));
        Ok(options)
    }

    /// Returns the id under which this process registers with the coordinator.
    pub(crate) fn id(&self, role: Role) -> Result<String, Failure> {
        crate::commands::process_id(self.id.as_deref(), role.as_str())
    }
}

/// Returns the connection options for the run in `run_dir`. The address is read from the file that
/// the coordinator writes there. Credentials missing from `given` are taken from the run's config.
/// Calls name the folder's run, so another run that has taken the address refuses them.
pub(crate) fn options_for_run(
    run_dir: &Path,
    given: &Credentials,
    role: Role,
) -> Result<ClientOptions, Failure> {
    if !run_dir.join(CONFIG_FILE).exists() {
        return Err(format!(
            "{}: not the folder of a run (it has no config.toml); give a folder like runs/NAME, or the \
             coordinator with --coordinator URL",
            run_dir.display()
        )
        .into());
    }
    let config = load_stored_config(run_dir, &[])?;
    let (cert, key) = match (&given.cert, &given.key) {
        (None, None) => config.client_files(role).unzip(),
        (cert, key) => (cert.clone(), key.clone()),
    };
    let url = attempt::coordinator_address(run_dir).ok_or_else(|| no_coordinator(run_dir))?;
    let run_id = attempt::run_id(run_dir)?.ok_or_else(|| no_coordinator(run_dir))?;
    let ca = config.ca_file().map(PathBuf::from);
    let token_file = config.cluster.token_file.map(PathBuf::from);
    let credentials = Credentials {
        token_file: given.token_file.clone().or(token_file),
        ca: given.ca.clone().or(ca),
        cert,
        key,
    };
    Ok(ClientOptions {
        run_id: Some(run_id),
        ..credentials.client_options(&url, role)?
    })
}

fn no_coordinator(run_dir: &Path) -> String {
    let (folder, config) = (run_dir.display(), run_dir.join(CONFIG_FILE));
    if is_locked_by_coordinator(run_dir) {
        return format!("{folder}: the coordinator is starting or exiting; try again in a moment");
    }
    format!(
        "{folder}: no coordinator is running for this run; `tina up {} --resume` resumes it",
        config.display()
    )
}
