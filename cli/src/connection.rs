//! How a command finds the coordinator and is let in.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tina_coordinator::load_run_config;
use tina_net::{
    auth::{Role, read_token, token_for},
    client::{ClientIdentity, ClientOptions},
    listener::{ListenOptions, ServerTls},
    tls::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE, read_pem},
};

use tina_run_state::folder::ADDRESS_FILE;
use tokio::time::Instant;

use crate::Failure;

/// A run's coordinator is waited for so long by roles that are told its folder, and looked for this often.
const RUN_DEADLINE: Duration = Duration::from_secs(600);
const RUN_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of every command that dials a coordinator.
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
    /// How this role dials the coordinator at `url`. It sends the role's token, never the secret.
    pub(crate) fn client_options(&self, url: &str, role: Role) -> Result<ClientOptions, Failure> {
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Some(ClientIdentity {
                cert_pem: read_pem(cert)?,
                key_pem: read_pem(key)?,
            }),
            _ => None,
        };
        let token = read_token(self.token_file.as_deref())?;
        Ok(ClientOptions {
            url: url.to_owned(),
            token: token.map(|token| token_for(role, &token)),
            ca_pem: self.ca.as_ref().map(read_pem).transpose()?,
            identity,
        })
    }
}

/// Arguments of a port for browsers and other clients.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Port {
    /// File with the secret or reader token that clients must send [default: the environment variable TINA_TOKEN]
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
    /// How to listen on `address`, and the token.
    pub(crate) fn options(
        &self,
        address: &str,
    ) -> Result<(ListenOptions, Option<String>), Failure> {
        let options = ListenOptions {
            address: address.to_owned(),
            tls: ServerTls::read(&self.tls_cert, &self.tls_key, &self.tls_client_ca)?,
            insecure: self.insecure,
        };
        Ok((options, read_token(self.token_file.as_deref())?))
    }

    /// What a shell replaces by the token, for a command to copy that doesn't show it.
    pub(crate) fn token_for_shells(&self) -> String {
        match &self.token_file {
            Some(file) => format!("$(cat '{}')", file.display()),
            None => "$TINA_TOKEN".to_owned(),
        }
    }
}

/// Arguments of a role that joins a run.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Join {
    /// Address of the coordinator, e.g. http://127.0.0.1:7461
    #[arg(long, value_name = "URL", required_unless_present = "run")]
    coordinator: Option<String>,
    /// Folder of the run, instead of --coordinator: the coordinator's address is read from there
    /// (cluster.advertise), as soon as it is written
    #[arg(long, value_name = "DIR", conflicts_with = "coordinator")]
    run: Option<PathBuf>,
    /// Device to compute on: cpu or cuda:N
    #[arg(long, default_value = "cpu")]
    pub(crate) device: String,
    /// Name of this process, unique in the run [default: from host name and process id]
    #[arg(long, value_name = "NAME")]
    id: Option<String>,
    #[command(flatten)]
    credentials: Credentials,
    /// Exit when the process with this id, which started this one, has exited
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) exit_with_parent: Option<u32>,
}

impl Join {
    /// The way to the coordinator, once it is known.
    pub(crate) async fn client_options(&self, role: Role) -> Result<ClientOptions, Failure> {
        let Some(run) = &self.run else {
            let coordinator = self.coordinator.as_deref().unwrap_or_default();
            return self.credentials.client_options(coordinator, role);
        };
        let until = Instant::now() + RUN_DEADLINE;
        loop {
            match of_run(run, &self.credentials, role) {
                Err(_) if Instant::now() < until => tokio::time::sleep(RUN_INTERVAL).await,
                found => return found,
            }
        }
    }

    /// What the coordinator calls this process of that role.
    pub(crate) fn id(&self, role: Role) -> String {
        self.id
            .clone()
            .unwrap_or_else(|| crate::commands::default_id(role.as_str()))
    }
}

/// The coordinator of the run that keeps its folder at `run_dir`: the address that it wrote down
/// when it began to listen, and what its config says of tokens and certificates.
pub(crate) fn of_run(
    run_dir: &Path,
    given: &Credentials,
    role: Role,
) -> Result<ClientOptions, Failure> {
    let path = run_dir.join("config.toml");
    if !path.exists() {
        return Err(format!(
            "{}: not the folder of a run (it has no config.toml); give a folder like runs/NAME, or the \
             coordinator with --coordinator URL",
            run_dir.display()
        )
        .into());
    }
    let config = load_run_config(run_dir, &[])?;
    let (cert, key) = match (&given.cert, &given.key) {
        (None, None) => config.client_files(role).unzip(),
        (cert, key) => (cert.clone(), key.clone()),
    };
    let cluster = config.cluster;
    let url = std::fs::read_to_string(run_dir.join(ADDRESS_FILE)).map_err(|_| {
        format!(
            "{}: no coordinator is running for this run; `tina up {} --resume` resumes it",
            run_dir.display(),
            path.display()
        )
    })?;
    let token_file = cluster.token_file.map(PathBuf::from);
    let ca = cluster.tls_ca.or(cluster.tls_cert).map(PathBuf::from);
    let credentials = Credentials {
        token_file: given.token_file.clone().or(token_file),
        ca: given.ca.clone().or(ca),
        cert,
        key,
    };
    credentials.client_options(url.trim(), role)
}
