//! The port on which rank 0 listens for the other ranks.

use std::{
    future::pending,
    path::{Path, PathBuf},
    sync::mpsc,
    time::Duration,
};

use tina_base::atomic_file::replace_file;
use tina_config::LearnerSection;
use tina_net::{
    auth::{AuthGate, Permission},
    listener::{ListenError, ListenOptions, Listener},
};
use tina_proto::v1::{RunSpec, ranks_server::RanksServer};
use tokio::{task::JoinHandle, time::sleep};
use tracing::{info, warn};

use super::{ADDRESS_FILE, ConnectedRanks, RankIdentity, server::RankServer};

/// The size limit for a message from a rank: a micro-batch's log-probs, or a chunk of a gradient.
const MESSAGE_BYTES: usize = 16 << 20;
/// How long rank 0 waits for the other ranks to disconnect at shutdown.
const CLOSE_DEADLINE: Duration = Duration::from_secs(2);

/// The port that ranks connect to. It closes when this value is dropped.
pub(crate) struct RankListener {
    pub(super) ranks: RankServer,
    /// The address that ranks on this machine connect to.
    pub(super) address: String,
    /// The file to which the address was written.
    file: Option<PathBuf>,
    task: JoinHandle<Result<(), tonic::transport::Error>>,
}

impl Drop for RankListener {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            // Another learner may have overwritten the file with its own address.
            if std::fs::read_to_string(file).is_ok_and(|text| text == self.address) {
                let _ = std::fs::remove_file(file);
            }
        }
        self.task.abort();
        // The ranks' connections would stay open after the server's task has ended, so close them
        // explicitly.
        self.ranks.disconnect_all();
    }
}

impl RankListener {
    /// Starts listening for the run's other ranks. The address is written to the run's folder if
    /// that exists on this machine.
    pub(crate) async fn open(
        options: &ListenOptions,
        token: Option<&str>,
        spec: &RunSpec,
        config: &LearnerSection,
    ) -> Result<(Self, ConnectedRanks), ListenError> {
        let mut listener = Listener::bind(options, token).await?;
        listener.restrict_to_run(&spec.run_id);

        let others = config.ranks.saturating_sub(1) as usize;
        let (sender, events) = mpsc::channel();
        let ranks = RankServer::new(spec.clone(), others, sender);
        let (server, admission) = listener.server();
        let service = RanksServer::new(ranks.clone()).max_decoding_message_size(MESSAGE_BYTES);
        let router = server.max_concurrent_streams(16).add_service(AuthGate::new(
            service,
            admission,
            &[("Join", Permission::Train)],
        ));
        info!(address = %listener.address(), others, "listening for other ranks");

        let connected = ConnectedRanks {
            server: ranks.clone(),
            events,
            rank_timeout: Duration::from_secs_f64(config.rank_timeout_s),
            own: RankIdentity::default(),
        };
        let mut open = Self {
            ranks,
            address: format!("{}\n", listener.local_address()),
            file: None,
            task: listener.serve(router, Box::pin(pending())),
        };
        open.write_address(Path::new(&spec.run_dir));
        Ok((open, connected))
    }

    /// Writes the address file, which ranks on this machine use to find rank 0.
    fn write_address(&mut self, run_dir: &Path) {
        if !run_dir.is_absolute() || !run_dir.is_dir() {
            return;
        }
        let file = run_dir.join(ADDRESS_FILE);
        // The write is atomic, because ranks may read the file at any time.
        match replace_file(&file, &self.address) {
            Ok(()) => self.file = Some(file),
            Err(error) => {
                warn!(%error, file = %file.display(), "can't write the address file")
            }
        }
    }

    /// Tells all ranks to stop, and waits briefly for them to disconnect.
    pub(crate) async fn close(self, reason: &str) {
        self.ranks.close(reason);
        let began = tokio::time::Instant::now();
        while self.ranks.count() > 0 && began.elapsed() < CLOSE_DEADLINE {
            sleep(Duration::from_millis(10)).await;
        }
    }
}
