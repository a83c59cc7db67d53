//! Finds and reaches the coordinator that `tina status` and `tina control` are meant for.

use std::{error::Error as _, path::PathBuf};

use tina_base::Role;
use tina_config::DEFAULT_ADDRESS;
use tina_net::{
    client::{
        AuthInterceptor, CALL_DEADLINE, ClientError, ClientOptions, call, connect, reason,
        status_client, tls_remedy,
    },
    run_id::{OTHER_RUN, is_other_run},
};
use tina_proto::v1::{RunStatus, StatusRequest};
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};

use crate::{
    Failure,
    arguments::{self, UsageError},
    cluster::{connection, join_file::JoinFile},
};

/// Selects a coordinator by its run's folder, by its address, or by an operator's join file.
#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// Folder of the run on this machine, e.g. runs/quickstart, or its name under runs/
    #[arg(value_name = "RUN", value_parser = arguments::whole_run(), conflicts_with_all = ["coordinator", "join_file"])]
    run_dir: Option<PathBuf>,
    #[command(flatten)]
    flags: TargetFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TargetFlags {
    /// Address of the coordinator [default: http://127.0.0.1:7461]
    #[arg(long, value_name = "URL")]
    coordinator: Option<String>,
    /// File with the coordinator's address and an operator's credentials, whose path `tina up
    /// --join-file` prints. --coordinator overrides its address
    #[arg(long = "join", value_name = "FILE", conflicts_with_all = ["token_file", "ca", "cert", "key"])]
    join_file: Option<PathBuf>,
    #[command(flatten)]
    credentials: connection::Credentials,
}

/// A connection to the coordinator of the intended run. All calls name that run.
pub(crate) struct Coordinator {
    pub(crate) channel: Channel,
    pub(crate) interceptor: AuthInterceptor,
    pub(crate) status: RunStatus,
}

/// The run's coordinator doesn't answer, as opposed to refusing the credentials.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unreachable(String);

impl Target {
    pub(crate) fn folder(&self) -> Option<PathBuf> {
        self.run_dir.as_deref().map(arguments::run_folder)
    }

    /// Whether the user has named no run, so that the default address is tried.
    pub(crate) fn is_default(&self) -> bool {
        self.run_dir.is_none() && self.flags.coordinator.is_none() && self.flags.join_file.is_none()
    }

    /// clap doesn't compare the flags before a subcommand with the arguments after it.
    fn check_conflicts(&self) -> Result<(), UsageError> {
        let has_join_file = self.flags.join_file.is_some();
        if self.run_dir.is_some() && (has_join_file || self.flags.coordinator.is_some()) {
            let text = "RUN can't be used with --coordinator or --join; give only one of them";
            return Err(UsageError(text.to_owned()));
        }
        if has_join_file && !self.flags.credentials.is_empty() {
            let text =
                "a join file has its own credentials; omit --token-file, --ca, --cert and --key";
            return Err(UsageError(text.to_owned()));
        }
        Ok(())
    }

    fn client_options(&self, role: Role) -> Result<ClientOptions, Failure> {
        self.check_conflicts()?;

        let url = self.flags.coordinator.as_deref();
        if let Some(path) = &self.flags.join_file {
            return Ok(JoinFile::read_for(role, path)?.into_client_options(url));
        }
        match self.folder() {
            Some(run_dir) => connection::options_for_run(&run_dir, &self.flags.credentials, role),
            None => {
                let url = url.unwrap_or(DEFAULT_ADDRESS);
                self.flags.credentials.client_options(url, role)
            }
        }
    }

    /// Connects to the coordinator and gets its status.
    pub(crate) async fn reach(&self, role: Role) -> Result<Coordinator, Failure> {
        let mut options = self.client_options(role)?;
        // A suspended process still accepts connections, but never completes a TLS handshake.
        let Ok(answer) = timeout(CALL_DEADLINE, self.get_status(&options)).await else {
            return Err(not_responding(&options));
        };
        let (channel, status) = answer?;

        // The event loop hasn't reported yet if the id is empty.
        if !status.run_id.is_empty() {
            options.run_id = Some(status.run_id.clone());
        }
        Ok(Coordinator {
            channel,
            interceptor: options.interceptor()?,
            status,
        })
    }

    async fn get_status(&self, options: &ClientOptions) -> Result<(Channel, RunStatus), Failure> {
        let channel = match connect(options).await {
            Ok(channel) => channel,
            Err(error @ ClientError::Connect { .. }) => {
                let mut text = error.to_string();
                if self.flags.join_file.is_some() && tls_remedy(&text).is_none() {
                    text += ". If the run has ended, `tina status NAME` on its machine says why; \
                             otherwise check the firewall, or give another address with --coordinator";
                }
                return Err(Unreachable(text).into());
            }
            Err(error) => return Err(error.into()),
        };
        let mut client = status_client(channel.clone(), options.interceptor()?);
        match client.get_status(call(StatusRequest::default())).await {
            Ok(status) => Ok((channel, status.into_inner())),
            Err(status) => Err(explain(&status, options)),
        }
    }
}

fn explain(status: &Status, options: &ClientOptions) -> Failure {
    if is_other_run(status) {
        return other_run(options);
    }
    let mut text = format!("the coordinator at {}: {}", options.url, reason(status));
    if matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied
    ) {
        return text.into();
    }
    // A TLS server may close a plaintext connection before its alert has been read.
    if status.source().is_some() && options.ca_pem.is_none() && tls_remedy(&text).is_none() {
        text += "; if it uses TLS, give its CA certificate with --ca, or use its join file";
    }
    Unreachable(text).into()
}

fn not_responding(options: &ClientOptions) -> Failure {
    let (url, seconds) = (&options.url, CALL_DEADLINE.as_secs());
    Unreachable(format!(
        "the coordinator at {url} didn't respond within {seconds} s"
    ))
    .into()
}

fn other_run(options: &ClientOptions) -> Failure {
    let run_id = options.run_id.as_deref().unwrap_or_default();
    Unreachable(format!(
        "{}: {OTHER_RUN}, so the run {run_id} has ended or moved",
        options.url
    ))
    .into()
}
