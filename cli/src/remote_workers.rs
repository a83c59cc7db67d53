//! Opens a run to workers on other machines, for `--join-file`.
//!
//! Whatever the config lacks for that is added as overrides: an address beyond loopback, a secret,
//! and a certificate. The credentials are kept in `run.dir`, so a join file stays valid when the run
//! is resumed, and for later runs.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write as _},
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{self, Path, PathBuf},
};

use tina_config::RunConfig;
use tina_net::{auth::new_secret, listener::is_loopback};

use crate::{Failure, commands::certs, join_file::Advertised};

/// The folder in `run.dir`. A run's name can't start with a dot.
const CREDENTIALS: &str = ".credentials";

/// Returns the config overrides with which workers on other machines can join securely.
pub(crate) fn overrides(config: &RunConfig) -> Result<Vec<String>, Failure> {
    let mut overrides = Vec::new();
    let mut listen: SocketAddr = config.cluster.listen.parse()?;
    if is_loopback(listen.ip()) {
        listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
        overrides.push(format!("cluster.listen='{listen}'"));
    }
    let folder = path::absolute(&config.run.dir)?.join(CREDENTIALS);
    let cluster = &config.cluster;
    if config.token()?.is_none() && cluster.tls_client_ca.is_none() {
        overrides.push(set_path("cluster.token_file", &secret_file(&folder)?));
    }
    if cluster.tls_cert.is_none() && !cluster.insecure {
        // Commands on this machine connect to these hosts. Workers use `server_name`.
        let advertised = cluster.advertise.iter();
        let mut hosts: Vec<String> = advertised
            .map(|text| Advertised::parse(text).host)
            .collect();
        if !listen.ip().is_unspecified() {
            hosts.push(listen.ip().to_string());
        }
        hosts.dedup();
        let certs = certificate_folder(&folder, hosts)?;
        overrides.push(set_path("cluster.tls_cert", &certs.join("coordinator.pem")));
        overrides.push(set_path("cluster.tls_key", &certs.join("coordinator.key")));
        overrides.push(set_path("cluster.tls_ca", &certs.join("ca.pem")));
    }
    Ok(overrides)
}

/// Returns the name by which workers verify a certificate that was created here. Its CA signs no
/// other server, so the name needn't be the address, and the join file also works through NAT or a
/// tunnel.
pub(crate) fn server_name(config: &RunConfig) -> Option<String> {
    let certificate = Path::new(config.cluster.tls_cert.as_ref()?);
    let is_generated = certificate.parent()?.parent()?.ends_with(CREDENTIALS);
    is_generated.then(|| "localhost".to_owned())
}

fn set_path(key: &str, path: &Path) -> String {
    format!("{key}={}", toml::Value::from(path.display().to_string()))
}

fn failed(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn create_private_folder(folder: &Path) -> Result<(), String> {
    if let Some(parent) = folder.parent() {
        fs::create_dir_all(parent).map_err(failed(parent))?;
    }
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.map_err(failed(folder))
}

/// Returns the file with the cluster's secret, which is created on first use.
fn secret_file(folder: &Path) -> Result<PathBuf, Failure> {
    let path = folder.join("token");
    if !path.exists() {
        create_private_folder(folder)?;
        let secret = new_secret()?;
        let mut options = OpenOptions::new();
        let opened = options.write(true).create_new(true).mode(0o600).open(&path);
        let written = opened.and_then(|mut file| file.write_all(secret.as_bytes()));
        written.map_err(failed(&path))?;
    }
    Ok(path)
}

/// Returns the folder with certificates for these hosts, which are created on first use.
fn certificate_folder(folder: &Path, hosts: Vec<String>) -> Result<PathBuf, Failure> {
    let certs = folder.join([&["certs".to_owned()], &hosts[..]].concat().join("-"));
    if !certs.join("coordinator.key").exists() {
        create_private_folder(folder)?;
        let created = certs::create_for_cluster(&certs, hosts);
        created.map_err(|error| format!("cluster.advertise: {error}"))?;
    }
    Ok(certs)
}
