//! `tina certs`: creates a certificate authority and TLS certificates for a multi-node cluster.

use std::path::{Path, PathBuf};

use tina_net::certificates::{self, CertificateOptions};

use crate::Failure;

/// Create TLS certificates for a cluster: a CA, and certificates for the coordinator and each role
///
/// Existing files are not overwritten. docs/security.md explains which file goes where.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Folder to write to
    #[arg(long, value_name = "DIR", default_value = "certs")]
    out: PathBuf,
    /// Host name or IP address at which other machines reach the coordinator; may be repeated (localhost,
    /// 127.0.0.1 and ::1 are always included)
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Number of days that the certificates are valid
    #[arg(long, value_name = "N", default_value_t = 365)]
    days: u32,
}

/// Creates the certificates for `--join-file`. Nobody renews them, so they last as long as
/// possible, and the key that could sign more of them is discarded.
pub(crate) fn create_for_cluster(folder: &Path, hosts: Vec<String>) -> Result<(), Failure> {
    certificates::make_certificates(&CertificateOptions {
        out: folder.to_owned(),
        hosts,
        days: certificates::MAX_DAYS,
    })?;
    Ok(std::fs::remove_file(folder.join("ca.key"))?)
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let options = CertificateOptions {
        out: args.out.clone(),
        hosts: args.hosts.clone(),
        days: args.days,
    };
    for file in certificates::make_certificates(&options)? {
        println!("{}", file.display());
    }

    let folder = args.out.display();
    println!(
        "\nAdd this to [cluster] in the coordinator's config:\n\
         tls_cert = \"{folder}/coordinator.pem\"\n\
         tls_key = \"{folder}/coordinator.key\"\n\
         tls_ca = \"{folder}/ca.pem\"\n\
         tls_client_ca = \"{folder}/ca.pem\"   # mutual TLS\n\
         `tina up CONFIG --join-file FILE` then writes what the workers need. Keep {folder}/ca.key off the \
         cluster: anyone who has it can issue certificates."
    );
    Ok(())
}
