//! A join file has everything that a worker or an operator on another machine needs to connect: the
//! coordinator's address, the role's token, and the certificates.

use std::{fs, io::Write as _, net::SocketAddr, path::Path};

use if_addrs::Interface;
use serde::{Deserialize, Serialize};
use tina_base::{
    Role,
    atomic_file::{ReplaceOptions, folder_of, replace_file_with},
    host,
};
use tina_config::RunConfig;
use tina_net::{
    auth::role_token,
    client::{ClientIdentity, ClientOptions},
};

use crate::{Failure, cluster::remote_workers};

const WORKER_HEADER: &str =
    "# A join file for `tina rollout-worker --join`. Keep it private, like a password.\n";
const OPERATOR_HEADER: &str = "# A join file for `tina status --join` and `tina control --join`. \
                               Keep it private, like a password.\n";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Holder {
    Worker,
    Operator,
}

impl From<Role> for Holder {
    fn from(role: Role) -> Self {
        match role {
            Role::Worker | Role::Learner => Self::Worker,
            Role::Reader | Role::Operator => Self::Operator,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct JoinFile {
    role: Holder,
    /// An operator's file is for one run. A worker's is also for the later runs at its address.
    run_id: Option<String>,
    coordinator: String,
    /// The coordinator's other addresses, if it has several and the config chooses none.
    #[serde(default)]
    other_addresses: Vec<String>,
    /// The name in the coordinator's certificate, if that doesn't list its addresses.
    server_name: Option<String>,
    token: Option<String>,
    /// The next three are PEM.
    ca: Option<String>,
    cert: Option<String>,
    key: Option<String>,
}

impl JoinFile {
    /// Collects the credentials of `role` for the coordinator of `config`, which listens on `port`.
    pub(crate) fn new(config: &RunConfig, role: Role, port: u16) -> Result<Self, Failure> {
        let read = |path: &Path| {
            fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        let ca = config
            .ca_file()
            .map(|path| read(path.as_ref()))
            .transpose()?;
        let (cert, key) = config.client_files(role).unzip();
        let scheme = if ca.is_some() { "https" } else { "http" };
        let url = |address: &Advertised| format!("{scheme}://{}", address.with_port(port));
        let cluster = &config.cluster;
        let addresses = Advertised::all(cluster.advertise.as_deref(), cluster.listen.parse()?)?;
        let mut urls: Vec<String> = addresses.iter().map(url).collect();
        let coordinator = urls.remove(0);
        // Without TLS, a worker couldn't tell the coordinator from a stranger at a private address.
        if ca.is_none() {
            urls.clear();
        }
        Ok(Self {
            role: role.into(),
            run_id: None,
            coordinator,
            other_addresses: urls,
            server_name: remote_workers::server_name(config),
            token: config.token()?.map(|secret| role_token(&secret, role)),
            // A file with the coordinator's certificate may have its private key too.
            ca: ca.as_deref().map(certificates_only),
            cert: cert.as_deref().map(read).transpose()?,
            key: key.as_deref().map(read).transpose()?,
        })
    }

    pub(crate) fn for_run(self, run_id: Option<String>) -> Self {
        Self { run_id, ..self }
    }

    /// Reads a join file, and fails if it is that of another role.
    pub(crate) fn read_for(role: Role, path: &Path) -> Result<Self, Failure> {
        let file = Self::read(path)?;
        if file.role == role.into() {
            return Ok(file);
        }
        let problem = match file.role {
            Holder::Worker => {
                "this is a worker's join file, which can't monitor or control a run; use the \
                 operator's, whose path `tina up --join-file` prints (runs/.credentials/NAME-operator.join)"
            }
            Holder::Operator => {
                "this is an operator's join file; a worker needs the FILE of `tina up --join-file FILE`"
            }
        };
        Err(format!("{}: {problem}", path.display()).into())
    }

    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let text = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let text = String::from_utf8_lossy(&text);
        // The parser's own message would quote the file, which has secrets.
        toml::from_str(text.trim_start_matches('\u{feff}')).map_err(|_| {
            let path = path.display();
            format!("{path}: not a join file, or an incomplete copy; `tina up CONFIG --join-file FILE` writes one").into()
        })
    }

    /// Fails if a join file can't be written to `path`, or would replace some other file.
    pub(crate) fn check_destination(path: &Path) -> Result<(), Failure> {
        if path.exists() && Self::read(path).is_err() {
            let path = path.display();
            return Err(format!(
                "--join-file: {path} exists and is not a join file; choose another name"
            )
            .into());
        }
        let created = tempfile::NamedTempFile::new_in(folder_of(path));
        created.map_err(|error| {
            format!(
                "--join-file: {} can't be written: {}",
                path.display(),
                error.kind()
            )
        })?;
        Ok(())
    }

    /// Replaces the file atomically. Only its owner can read it.
    pub(crate) fn write(&self, path: &Path) -> Result<(), Failure> {
        let header = match self.role {
            Holder::Worker => WORKER_HEADER,
            Holder::Operator => OPERATOR_HEADER,
        };
        let text = header.to_owned() + &toml::to_string(self)?;
        let options = ReplaceOptions {
            private: true,
            ..ReplaceOptions::default()
        };
        let written = replace_file_with(path, options, |file| file.write_all(text.as_bytes()));
        Ok(written.map_err(|error| format!("{}: {error}", path.display()))?)
    }

    pub(crate) fn addresses(&self) -> String {
        let all = [&self.coordinator].into_iter().chain(&self.other_addresses);
        all.cloned().collect::<Vec<_>>().join(" or ")
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.coordinator.rsplit_once(':')?.1.parse().ok()
    }

    /// `address` replaces the file's addresses, as is needed behind NAT or for a tunnel.
    pub(crate) fn into_client_options(mut self, address: Option<&str>) -> ClientOptions {
        if let Some(address) = address {
            address.clone_into(&mut self.coordinator);
            self.other_addresses.clear();
        }
        let identity = self.cert.zip(self.key).map(|(cert, key)| ClientIdentity {
            cert_pem: cert.into_bytes(),
            key_pem: key.into_bytes(),
        });
        ClientOptions {
            url: self.coordinator,
            other_urls: self.other_addresses,
            server_name: self.server_name,
            token: self.token,
            ca_pem: self.ca.map(String::into_bytes),
            identity,
            run_id: self.run_id,
            locator: None,
        }
    }
}

fn certificates_only(pem: &str) -> String {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bodies = pem.split(BEGIN).skip(1);
    let bodies = bodies.filter_map(|rest| Some(rest.split_once(END)?.0));
    bodies.map(|body| format!("{BEGIN}{body}{END}\n")).collect()
}

/// An address by which other machines reach the coordinator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Advertised {
    /// A name, or an IP address without brackets.
    pub(crate) host: String,
    /// This is set if it differs from the port that the coordinator listens on.
    pub(crate) port: Option<u16>,
}

impl Advertised {
    /// Returns `cluster.advertise`, or the address that the coordinator listens on. If that is a
    /// wildcard, returns the IPv4 address of every interface, or else the machine's name. The list
    /// is never empty.
    pub(crate) fn all(advertise: Option<&str>, listen: SocketAddr) -> Result<Vec<Self>, Failure> {
        if let Some(text) = advertise {
            return Ok(vec![Self::parse(text)]);
        }
        let mut ips = vec![listen.ip()];
        if listen.ip().is_unspecified() {
            ips = if_addrs::get_if_addrs()?
                .iter()
                .map(Interface::ip)
                .collect();
            ips.retain(|ip| ip.is_ipv4() && !ip.is_loopback());
        }
        let mut hosts: Vec<String> = ips.iter().map(ToString::to_string).collect();
        if hosts.is_empty() {
            hosts.push(host::name());
        }
        Ok(hosts
            .into_iter()
            .map(|host| Self { host, port: None })
            .collect())
    }

    pub(crate) fn parse(text: &str) -> Self {
        let (host, port) = match text.rsplit_once(':') {
            // The colons of an IPv6 address don't start a port.
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                match port.parse() {
                    Ok(port) => (host, Some(port)),
                    Err(_) => (text, None),
                }
            }
            _ => (text, None),
        };
        let host = host.trim_matches(['[', ']']).to_owned();
        Self { host, port }
    }

    fn with_port(&self, listening: u16) -> String {
        let (host, port) = (&self.host, self.port.unwrap_or(listening));
        if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_keeps_its_port_or_gets_the_listening_one() {
        for (text, address) in [
            ("trainer", "trainer:7"),
            ("10.0.0.5:9", "10.0.0.5:9"),
            ("fd00::5", "[fd00::5]:7"),
            ("[fd00::5]", "[fd00::5]:7"),
            ("[fd00::5]:9", "[fd00::5]:9"),
        ] {
            assert_eq!(Advertised::parse(text).with_port(7), address);
        }
    }

    #[test]
    fn the_coordinators_private_key_stays_out_of_a_join_file() {
        let block = |kind: &str| format!("-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n");
        let certificate = block("CERTIFICATE");
        let combined = [
            block("PRIVATE KEY"),
            certificate.clone(),
            block("PRIVATE KEY"),
        ]
        .concat();
        assert_eq!(certificates_only(&combined), certificate);
    }
}
