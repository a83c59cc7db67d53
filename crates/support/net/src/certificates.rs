//! Creates a cluster's certificate authority, the coordinator's certificate, and one certificate
//! for each client role (worker, learner, reader and operator).
//!
//! A role's certificate names the role in a subject alternative name ([`Role::uri`]). Role
//! certificates are client-only and the coordinator's is server-only, so neither can impersonate
//! the other.

use std::{
    fs,
    io::Write as _,
    net::IpAddr,
    ops::Range,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use time::{Duration, OffsetDateTime};
use tina_base::Role;

/// The loopback names that the coordinator's certificate always includes, so that local clients can
/// connect.
const OWN_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// How far certificates are backdated, to tolerate clock skew between machines.
const CLOCK_SLACK: Duration = Duration::days(1);
pub const MAX_DAYS: u32 = 3650;

/// Which certificates to create, and where.
#[derive(Clone, Debug)]
pub struct CertificateOptions {
    /// The folder to write to.
    pub out: PathBuf,
    /// The names and addresses at which other machines reach the coordinator.
    pub hosts: Vec<String>,
    /// The number of days that the certificates are valid.
    pub days: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    #[error("{0} already exists and won't be overwritten; choose another folder with --out")]
    Exists(PathBuf),
    #[error("--days is {0}; it must be between 1 and {MAX_DAYS}")]
    Days(u32),
    #[error("{path}: can't be written")]
    File {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("can't generate a certificate")]
    Certificate(#[from] rcgen::Error),
    #[error(
        "{0:?} is not a valid host; give a name like trainer.example.org or an IP address, without a port"
    )]
    Host(String),
}

/// A certificate and its key, as PEM.
struct Pair {
    name: String,
    certificate: String,
    key: String,
}

/// Writes a certificate (`.pem`, mode 0644) and a key (`.key`, mode 0600) for each of `ca`,
/// `coordinator`, `worker`, `learner`, `reader` and `operator`, and returns the paths. Existing
/// files are not overwritten.
pub fn make_certificates(options: &CertificateOptions) -> Result<Vec<PathBuf>, CertsError> {
    if !(1..=MAX_DAYS).contains(&options.days) {
        return Err(CertsError::Days(options.days));
    }
    if let Some(host) = options.hosts.iter().find(|host| !is_host(host)) {
        return Err(CertsError::Host(host.clone()));
    }

    let pairs = make(options)?;
    let folder = &options.out;
    let files: Vec<(PathBuf, &str, u32)> = pairs
        .iter()
        .flat_map(|pair| {
            let file = |ending: &str| folder.join(format!("{}.{ending}", pair.name));
            [
                (file("pem"), &*pair.certificate, 0o644),
                (file("key"), &*pair.key, 0o600),
            ]
        })
        .collect();

    // Check all paths before writing any file, because an incomplete set is useless.
    if let Some((path, ..)) = files.iter().find(|(path, ..)| path.exists()) {
        return Err(CertsError::Exists(path.clone()));
    }

    let unwritable = |path: &Path, source| CertsError::File {
        path: path.to_owned(),
        source,
    };
    fs::create_dir_all(folder).map_err(|source| unwritable(folder, source))?;
    for (path, text, mode) in &files {
        write(path, text, *mode).map_err(|source| unwritable(path, source))?;
    }
    Ok(files.into_iter().map(|(path, ..)| path).collect())
}

fn write(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn is_host(host: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.chars().all(is_plain);
    host.parse::<IpAddr>().is_ok() || (host.len() <= 253 && host.split('.').all(is_label))
}

fn make(options: &CertificateOptions) -> Result<Vec<Pair>, CertsError> {
    // Certificates use the wall clock, because other machines check their validity period.
    let now = OffsetDateTime::now_utc();
    let validity = now - CLOCK_SLACK..now + Duration::days(options.days.into());

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut authority = params("authority", Vec::new(), &validity)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let mut pairs = vec![Pair {
        name: "ca".to_owned(),
        certificate: authority.self_signed(&key)?.pem(),
        key: key.serialize_pem(),
    }];
    let issuer = Issuer::new(authority, key);

    let mut hosts: Vec<String> = OWN_HOSTS.map(str::to_owned).into();
    hosts.extend(options.hosts.iter().cloned());
    hosts.sort();
    hosts.dedup();
    let server = params("coordinator", hosts, &validity)?;
    pairs.push(sign(
        &issuer,
        "coordinator",
        server,
        ExtendedKeyUsagePurpose::ServerAuth,
    )?);

    for role in Role::ALL {
        let mut client = params(role.as_str(), Vec::new(), &validity)?;
        client.subject_alt_names = vec![SanType::URI(role.uri().try_into()?)];
        pairs.push(sign(
            &issuer,
            role.as_str(),
            client,
            ExtendedKeyUsagePurpose::ClientAuth,
        )?);
    }
    Ok(pairs)
}

fn params(
    name: &str,
    hosts: Vec<String>,
    validity: &Range<OffsetDateTime>,
) -> Result<CertificateParams, CertsError> {
    let mut subject = rcgen::DistinguishedName::new();
    subject.push(DnType::OrganizationName, "Tina");
    subject.push(DnType::CommonName, format!("tina {name}"));

    let mut params = CertificateParams::new(hosts)?;
    params.not_before = validity.start;
    params.not_after = validity.end;
    params.distinguished_name = subject;
    Ok(params)
}

fn sign(
    issuer: &Issuer<'_, KeyPair>,
    name: &str,
    mut params: CertificateParams,
    usage: ExtendedKeyUsagePurpose,
) -> Result<Pair, CertsError> {
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![usage];
    params.use_authority_key_identifier_extension = true;

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok(Pair {
        name: name.to_owned(),
        certificate: params.signed_by(&key, issuer)?.pem(),
        key: key.serialize_pem(),
    })
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, os::unix::fs::PermissionsExt as _};

    use super::*;

    fn options(folder: &Path) -> CertificateOptions {
        CertificateOptions {
            out: folder.to_owned(),
            hosts: vec!["10.1.2.3".into(), "trainer.example.org".into()],
            days: 30,
        }
    }

    #[test]
    fn a_set_has_all_that_a_cluster_needs_and_its_keys_are_the_owner_s_alone() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("new/certs");
        let files = make_certificates(&options(&to)).unwrap();
        let names: Vec<_> = files
            .iter()
            .map(|path| path.file_name().unwrap().to_str().unwrap())
            .collect();
        for name in [
            "ca",
            "coordinator",
            "worker",
            "learner",
            "reader",
            "operator",
        ] {
            assert!(names.contains(&&*format!("{name}.pem")), "{names:?}");
            let key = to.join(format!("{name}.key"));
            assert_eq!(
                fs::metadata(key).unwrap().permissions().mode() & 0o777,
                0o600
            );
        }
        assert_eq!(files.len(), 12);
    }

    #[test]
    fn existing_certificate_files_are_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("worker.key");
        fs::write(&key, "mine").unwrap();
        let error = make_certificates(&options(folder.path())).unwrap_err();
        assert_matches!(&error, CertsError::Exists(path) if *path == key);
        assert_eq!(fs::read_to_string(&key).unwrap(), "mine");
        assert!(
            !folder.path().join("ca.key").exists(),
            "a partial set was written"
        );
    }

    #[test]
    fn invalid_hosts_and_validity_periods_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        for host in ["", "https://a", "a:7461", "a b", "a..b", "bücher.example"] {
            let options = CertificateOptions {
                hosts: vec![host.into()],
                ..options(folder.path())
            };
            let error = make_certificates(&options).unwrap_err().to_string();
            assert!(error.contains(&format!("{host:?}")), "{error}");
        }
        for days in [0, MAX_DAYS + 1] {
            let options = CertificateOptions {
                days,
                ..options(folder.path())
            };
            assert_matches!(make_certificates(&options), Err(CertsError::Days(_)));
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
