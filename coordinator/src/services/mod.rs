//! The coordinator's gRPC services, which validate incoming messages and pass them to the event
//! loop.
//!
//! - [`Services`] owns the listening port and its access rules.
//! - `streams` serves the workers and the learner, `adapters` serves weight sync, `models` the base
//!   model, `status` and `scaling` status and control requests, and `reflection` the description of the API.
//! - `changes` has the control requests that update a run or reload its programs.
//! - [`Limits`] validates messages against the run's config, and `messages` converts them to
//!   events.

mod adapters;
mod changes;
mod limits;
mod messages;
mod models;
mod reflection;
mod scaling;
mod status;
mod streams;

use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tina_base::{
    Role,
    token::{TokenError, read_token},
};
use tina_config::{ClusterSection, DEFAULT_ADDRESS};
use tina_net::{
    adapters::AdapterStore,
    auth::{AuthGate, AuthPolicy, Permission, SecretFileError, role_of_token, token_file_for},
    listener::{ListenError, ListenOptions, Listener, ServerTls},
    platform::Routers,
    refusals::RefusalLog,
    tls::PemError,
};
use tina_proto::v1::{
    self, adapters_server::AdaptersServer, control_server::ControlServer,
    learning_server::LearningServer, models_server::ModelsServer, rollouts_server::RolloutsServer,
    status_server::StatusServer,
};
use tina_remote_store::Store;
use tina_run::{EndReason, journal::Journal};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::{
    server::NamedService as _,
    transport::{Server, server::Router},
};
use tonic_health::{
    ServingStatus,
    pb::health_server::HealthServer,
    server::{HealthReporter, HealthService},
};

use self::reflection::LazyReflection;
pub use self::{
    changes::{Change, ChangeOrder, ChangeRefusal, ChangeReply},
    limits::{Limits, MessageError},
    models::ModelFiles,
    scaling::{ReplySender, ScalingOrder, WorkerChange},
    status::Order,
    streams::{Inbound, Outbox},
};

#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error("cluster.listen: {0}")]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error(
        "the coordinator's token (cluster.token_file or TINA_TOKEN) is a token for the \
         role {0}, but the coordinator needs the shared secret from which role tokens \
         are derived"
    )]
    RoleToken(Role),
}

#[derive(Debug)]
pub struct Shared {
    pub inbound: tokio::sync::mpsc::Sender<Inbound>,
    pub streams: AtomicU64,
    pub limits: Limits,
    /// The run description that the workers and the learner receive in their Welcome message.
    pub spec: v1::RunSpec,
    pub heartbeat_ms: u32,
    pub adapters: Arc<AdapterStore>,
    pub model: ModelFiles,
    pub refusals: RefusalLog,
    pub status: watch::Receiver<Arc<v1::RunStatus>>,
    /// Why the run ended, once it is saved. Saving may fail after the last status.
    pub end: watch::Receiver<Option<EndReason>>,
    pub journal: Journal,
    /// The remote store (`run.store`), from which workers can also download adapters.
    pub store: Option<Arc<Store>>,
}

/// Implements all gRPC services of a run.
#[derive(Clone, Debug)]
struct Service(Arc<Shared>);

enum PortChoice {
    Exact,
    AnyIfTaken,
}

impl PortChoice {
    /// The default address falls back to a free port, so that several runs can share a machine
    /// without configuring ports.
    fn for_cluster(cluster: &ClusterSection) -> Self {
        if cluster.listen == DEFAULT_ADDRESS || cluster.port_fallback {
            Self::AnyIfTaken
        } else {
            Self::Exact
        }
    }
}

pub struct Services {
    pub(crate) listener: Listener,
    /// The shared secret from which the tokens of local processes are derived.
    pub(crate) secret: Option<String>,
    has_local_status: bool,
}

impl Services {
    pub async fn bind(cluster: &ClusterSection) -> Result<Self, ServiceError> {
        Self::bind_port(cluster, PortChoice::for_cluster(cluster)).await
    }

    /// Like [`Services::bind`], but takes any free port if the configured one is in use.
    pub async fn bind_or_free_port(cluster: &ClusterSection) -> Result<Self, ServiceError> {
        Self::bind_port(cluster, PortChoice::AnyIfTaken).await
    }

    /// Returns the file with the secret that guards the run's ports, if they have one.
    pub fn token_file(cluster: &ClusterSection) -> Result<Option<PathBuf>, SecretFileError> {
        let configured = cluster.token_file.as_ref().map(PathBuf::from);
        if cluster.tls_client_ca.is_some() {
            return Ok(configured);
        }
        token_file_for(&cluster.listen, configured.as_deref())
    }

    async fn bind_port(cluster: &ClusterSection, port: PortChoice) -> Result<Self, ServiceError> {
        let secret = read_token(Self::token_file(cluster)?.as_deref())?;
        if let Some(role) = secret.as_deref().and_then(role_of_token) {
            return Err(ServiceError::RoleToken(role));
        }
        let options = ListenOptions {
            address: cluster.listen.clone(),
            tls: ServerTls::read(&cluster.tls_cert, &cluster.tls_key, &cluster.tls_client_ca)?,
            insecure: cluster.insecure,
        };
        allow_connections();
        let token = secret.as_deref();
        let listener = match port {
            PortChoice::AnyIfTaken => Listener::bind_or_free_port(&options, token).await?,
            PortChoice::Exact => Listener::bind(&options, token).await?,
        };
        Ok(Self {
            listener,
            secret,
            has_local_status: cluster.local_status,
        })
    }

    /// Serves until `stop` is cancelled. The task finishes when all open calls have ended.
    pub async fn serve(
        mut self,
        shared: Arc<Shared>,
        stop: CancellationToken,
    ) -> JoinHandle<Result<(), tonic::transport::Error>> {
        self.listener.report_refusals(shared.refusals.clone());
        self.listener.restrict_to_run(&shared.spec.run_id);
        let (server, admission) = self.listener.server();
        let health = HealthReporter::new();
        report_health(&health, ServingStatus::Serving).await;
        let router = routes(server, &shared, &admission, &health);
        let mut local_router = None;
        if self.has_local_status
            && let Some((server, admission)) = self.listener.local_plaintext_server()
        {
            local_router = Some(routes(server, &shared, &admission, &health));
        }

        let stopped = Box::pin(async move {
            stop.cancelled().await;
            report_health(&health, ServingStatus::NotServing).await;
        });
        let Some(local_plaintext) = local_router else {
            return self.listener.serve(router, stopped);
        };
        let routers = Routers {
            tls: router,
            local_plaintext,
        };
        self.listener.serve_with_local_plaintext(routers, stopped)
    }
}

/// The services that the coordinator offers. The API's `Ranks` is served by learners.
const SERVICES: [&str; 6] = [
    RolloutsServer::<Service>::NAME,
    LearningServer::<Service>::NAME,
    AdaptersServer::<Service>::NAME,
    ModelsServer::<Service>::NAME,
    StatusServer::<Service>::NAME,
    ControlServer::<Service>::NAME,
];
const STANDARD_SERVICES: [&str; 3] = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

async fn report_health(health: &HealthReporter, status: ServingStatus) {
    // The empty name stands for the server as a whole.
    for name in SERVICES.into_iter().chain([""]) {
        health.set_service_status(name, status).await;
    }
}

type Methods = &'static [(&'static str, Permission)];

const HEALTH: Methods = &[("Check", Permission::Public), ("Watch", Permission::Public)];
const ROLLOUTS: Methods = &[("Work", Permission::Sample)];
const LEARNING: Methods = &[("Learn", Permission::Train)];
const ADAPTERS: Methods = &[
    ("Fetch", Permission::FetchAdapters),
    ("Publish", Permission::Train),
];
const MODELS: Methods = &[
    ("Describe", Permission::Sample),
    ("Fetch", Permission::Sample),
];
const STATUS: Methods = &[
    ("GetStatus", Permission::Read),
    ("WatchStatus", Permission::Read),
];
const CONTROL: Methods = &[
    ("Pause", Permission::Operate),
    ("Resume", Permission::Operate),
    ("Stop", Permission::Operate),
    ("Scale", Permission::Operate),
    ("Drain", Permission::Operate),
    ("Update", Permission::Operate),
    ("Reload", Permission::Operate),
];
const REFLECTION: Methods = &[("ServerReflectionInfo", Permission::AnyRole)];

fn routes(
    server: Server,
    shared: &Arc<Shared>,
    admission: &AuthPolicy,
    health: &HealthReporter,
) -> Router {
    let health_service = HealthServer::new(HealthService::from_health_reporter(health.clone()));
    let service = Service(shared.clone());
    let rollouts = RolloutsServer::new(service.clone())
        .max_decoding_message_size(shared.limits.worker_message_bytes());
    let learning = LearningServer::new(service.clone())
        .max_decoding_message_size(Limits::LEARNER_MESSAGE_BYTES);
    let adapters = AdaptersServer::new(service.clone())
        .max_decoding_message_size(Limits::ADAPTER_MESSAGE_BYTES);
    let models = ModelsServer::new(service.clone()).max_decoding_message_size(4096);
    let status = StatusServer::new(service.clone()).max_decoding_message_size(4096);
    let control = ControlServer::new(service).max_decoding_message_size(4096);

    let reflection_v1 = LazyReflection::new(|| reflection::builder().build_v1());
    let reflection_v1alpha = LazyReflection::new(|| reflection::builder().build_v1alpha());
    server
        .max_concurrent_streams(64)
        .add_service(AuthGate::new(health_service, admission.clone(), HEALTH))
        .add_service(AuthGate::new(rollouts, admission.clone(), ROLLOUTS))
        .add_service(AuthGate::new(learning, admission.clone(), LEARNING))
        .add_service(AuthGate::new(adapters, admission.clone(), ADAPTERS))
        .add_service(AuthGate::new(models, admission.clone(), MODELS))
        .add_service(AuthGate::new(status, admission.clone(), STATUS))
        .add_service(AuthGate::new(control, admission.clone(), CONTROL))
        .add_service(AuthGate::new(reflection_v1, admission.clone(), REFLECTION))
        .add_service(AuthGate::new(
            reflection_v1alpha,
            admission.clone(),
            REFLECTION,
        ))
}

/// Raises the soft limit on open files to the hard limit. The default is often only 1,024, and each
/// worker needs a connection.
pub fn allow_connections() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(
            "can't raise the limit on open files above {:?}: {error}",
            limit.current
        );
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn several_runs_on_one_machine_need_no_ports_in_their_configs() {
        let text = "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"p.jsonl\"\n[[reward]]\n\
                    kind = \"numeric\"\n";
        let config = tina_run::open::parse_config(text, "t.toml", Path::new("."), &[]).unwrap();
        let first = Services::bind(&config.cluster).await.unwrap();
        let second = Services::bind(&config.cluster).await.unwrap();
        assert_ne!(first.listener.address(), second.listener.address());
        // An explicitly configured port has no fallback.
        let listen = second.listener.address().to_string();
        let asked = ClusterSection {
            listen,
            ..config.cluster
        };
        assert!(Services::bind(&asked).await.is_err());
    }
}
