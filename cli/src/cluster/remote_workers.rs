//! Opens a run to workers and operators on other machines, for `--join-file`.
//!
//! Whatever the config lacks for that is added as overrides: an address beyond loopback, a secret,
//! and a certificate. The credentials are kept in `run.dir`, so a join file stays valid when the run
//! is resumed, and for later runs.

use std::{
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{self, Path, PathBuf},
};

use tina_base::{Role, atomic_file::replace_file, host::is_loopback_ip, private_folder, shell};
use tina_config::{DEFAULT_ADDRESS, RunConfig};
use tina_net::auth::create_secret_file;
use tina_run::attempt;

use crate::{
    Failure,
    cluster::join_file::{Advertised, JoinFile},
    commands::certs,
};

/// The folder in `run.dir`. A run's name can't start with a dot.
const CREDENTIALS: &str = ".credentials";
/// The file next to a generated certificate that lists the hosts that it names.
const HOSTS_FILE: &str = "hosts.txt";

/// Returns the config overrides with which other machines can connect securely. `earlier_file` is
/// the join file of a run that is being resumed, and `sets` are the values of `--set`.
pub(crate) fn overrides(
    config: &RunConfig,
    sets: &[String],
    earlier_file: Option<&Path>,
) -> Result<Vec<String>, Failure> {
    let cluster = &config.cluster;
    let mut overrides = Vec::new();
    let mut listen: SocketAddr = cluster.listen.parse()?;
    let was_local = is_loopback_ip(listen.ip());
    let advertised = cluster.advertise.as_deref().map(Advertised::parse);
    // An advertised port is forwarded to the configured one, which therefore can't change.
    if cluster.listen == DEFAULT_ADDRESS && advertised.is_none_or(|address| address.port.is_none())
    {
        overrides.push("cluster.port_fallback=true".to_owned());
        // The copies of the file on other machines have the port that the run got last time.
        if let Some(port) = earlier_file.and_then(|path| JoinFile::read(path).ok()?.port()) {
            listen.set_port(port);
        }
    }
    if was_local {
        if is_address_chosen(&cluster.listen, sets) {
            eprintln!(
                "note: cluster.listen is {}, so other machines need a tunnel, and any address in \
                 cluster.advertise must be forwarded there; --set \
                 cluster.listen=0.0.0.0:{} lets them connect directly",
                cluster.listen,
                listen.port()
            );
        } else {
            listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        overrides.push(format!("cluster.listen='{listen}'"));
    }

    let folder = credentials_folder(config)?;
    let needs_secret = config.token()?.is_none() && cluster.tls_client_ca.is_none();
    let needs_certificate = cluster.tls_cert.is_none() && !cluster.insecure;
    if needs_secret {
        overrides.push(set_path("cluster.token_file", &secret_file(&folder)?));
    }
    if needs_certificate {
        let certs = certificate_folder(&folder, cluster.advertise.as_deref(), listen)?;
        overrides.push(set_path("cluster.tls_cert", &certs.join("coordinator.pem")));
        overrides.push(set_path("cluster.tls_key", &certs.join("coordinator.key")));
        overrides.push(set_path("cluster.tls_ca", &certs.join("ca.pem")));
    }
    if was_local && needs_secret && cluster.tls_cert.is_none() {
        overrides.push("cluster.local_status=true".to_owned());
    }
    Ok(overrides)
}

/// The default address in a file is no choice, because stored and example configs spell it out.
fn is_address_chosen(listen: &str, sets: &[String]) -> bool {
    let mut keys = sets.iter().filter_map(|set| set.split('=').next());
    listen != DEFAULT_ADDRESS || keys.any(|key| key.trim() == "cluster.listen")
}

/// Writes a worker's join file, and returns how to use it.
pub(crate) fn write_worker_file(
    path: &Path,
    config: &RunConfig,
    port: u16,
) -> Result<String, Failure> {
    let file = JoinFile::new(config, Role::Worker, port)?;
    file.write(path)?;
    Ok(format!(
        "to add a worker, copy {} to its machine and run: tina rollout-worker --join {}\n  \
         it connects to {}; cluster.advertise sets another address",
        path.display(),
        file_name_argument(path),
        file.addresses()
    ))
}

/// Writes the operator's join file for the run in `run_dir`, and returns how to use it. The file is
/// kept with the other secrets, because people share a run's folder.
pub(crate) fn write_operator_file(
    run_dir: &Path,
    config: &RunConfig,
    port: u16,
) -> Result<String, Failure> {
    let folder = credentials_folder(config)?;
    create_private_folder(&folder)?;
    let path = folder.join(format!("{}-operator.join", config.run.name));
    let file = JoinFile::new(config, Role::Operator, port)?;
    file.for_run(attempt::run_id(run_dir)?).write(&path)?;
    let name = file_name_argument(&path);
    Ok(format!(
        "to monitor the run from another machine, copy {} there and run: tina status --join {name}\n  \
         to pause, resume or stop it: tina control stop --join {name}",
        shell::short_path(&path).display(),
    ))
}

fn file_name_argument(path: &Path) -> String {
    shell::argument(&path.file_name().unwrap_or_default().to_string_lossy())
}

fn credentials_folder(config: &RunConfig) -> io::Result<PathBuf> {
    Ok(path::absolute(&config.run.dir)?.join(CREDENTIALS))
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

#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
struct FileError {
    path: PathBuf,
    source: io::Error,
}

fn failed(path: &Path) -> impl Fn(io::Error) -> FileError {
    move |source| FileError {
        path: path.to_owned(),
        source,
    }
}

fn create_private_folder(folder: &Path) -> Result<(), FileError> {
    private_folder::create(folder).map_err(failed(folder))
}

/// Keeps runs that start together from creating the same credentials, until the file is closed.
fn lock_credentials(folder: &Path) -> Result<File, FileError> {
    create_private_folder(folder)?;
    let path = folder.join(".lock");
    let file = File::create(&path).map_err(failed(&path))?;
    file.lock().map_err(failed(&path))?;
    Ok(file)
}

/// Returns the file with the cluster's secret, which is created on first use.
fn secret_file(folder: &Path) -> Result<PathBuf, Failure> {
    create_private_folder(folder)?;
    let path = folder.join("token");
    create_secret_file(&path)?;
    Ok(path)
}

/// Returns the folder with the certificates for a coordinator, which are created on first use. They
/// name the addresses that the join files list.
fn certificate_folder(
    folder: &Path,
    advertise: Option<&str>,
    listen: SocketAddr,
) -> Result<PathBuf, Failure> {
    // The folder is named after the configured hosts only. The machine's addresses may change, and
    // new certificates would invalidate all join files.
    let mut hosts = Vec::from_iter(advertise.map(|text| Advertised::parse(text).host));
    if !listen.ip().is_unspecified() && !is_loopback_ip(listen.ip()) {
        hosts.push(listen.ip().to_string());
    }
    hosts.dedup();
    let certs = folder.join([&["certs".to_owned()], &hosts[..]].concat().join("-"));
    let listed = Advertised::all(advertise, listen)?.into_iter();
    let listed: Vec<String> = listed.map(|address| address.host).collect();

    let _lock = lock_credentials(folder)?;
    let hosts_file = certs.join(HOSTS_FILE);
    if !certs.join("coordinator.key").exists() {
        let created = certs::create_for_cluster(&certs, [&hosts[..], &listed].concat());
        created.map_err(|error| format!("cluster.advertise: {error}"))?;
        replace_file(&hosts_file, listed.join("\n") + "\n").map_err(failed(&hosts_file))?;
    }

    let named = fs::read_to_string(&hosts_file).unwrap_or_default();
    hosts.extend(named.lines().map(str::to_owned));
    if let Some(missing) = listed.iter().find(|host| !hosts.contains(host)) {
        eprintln!(
            "note: the certificate in {} doesn't name the address {missing}. Join files work anyway. For \
             browsers and grpcurl, delete that folder, start again, and copy the new join files",
            shell::short_path(&certs).display()
        );
    }
    Ok(certs)
}
