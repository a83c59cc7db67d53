//! Authorizes each call by checking the caller's role: worker, learner, reader or operator.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    net::SocketAddr,
    sync::Arc,
};

use futures::future::Either;
use tina_base::Role;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Context, Poll, Service,
        http::{
            Request, Response,
            header::{AUTHORIZATION, HOST},
        },
    },
    server::NamedService,
    transport::{
        CertificateDer,
        server::{TcpConnectInfo, TlsConnectInfo},
    },
};
use webpki::EndEntityCert;

use super::{Permission, Roles, TokenCheck, local_user};
use crate::{platform, refusals::RefusalLog, run_id};

/// The credentials that callers must present. If both a certificate and a token are required, a
/// caller has only the roles that both of them grant.
#[derive(Clone, Debug)]
pub struct AuthPolicy {
    tokens: TokenCheck,
    certificates: bool,
    /// Whether a token is enough for the reader role, even if other roles need a certificate.
    admits_readers: bool,
    /// Whether the callers are on this machine and have bypassed the port's TLS.
    is_local_plaintext: bool,
    pub(crate) refusals: RefusalLog,
    /// The run that the server belongs to, if any.
    pub(crate) run_id: Option<Arc<str>>,
}

impl AuthPolicy {
    /// Creates the policy. Pass `certificates = true` if the TLS layer requires and verifies client
    /// certificates. The caller's roles are then read from its certificate.
    pub fn new(tokens: TokenCheck, certificates: bool) -> Self {
        Self {
            tokens,
            certificates,
            admits_readers: false,
            is_local_plaintext: false,
            refusals: RefusalLog::default(),
            run_id: None,
        }
    }

    /// A tunnel makes remote callers look local, so these get no more than the reader's role.
    pub(crate) fn for_local_plaintext(&self) -> Self {
        Self {
            is_local_plaintext: true,
            ..self.clone()
        }
    }

    #[must_use]
    pub(crate) fn admitting_readers(self) -> Self {
        Self {
            admits_readers: true,
            ..self
        }
    }

    /// Returns whether callers must present a token or a certificate.
    pub fn requires_credentials(&self) -> bool {
        self.certificates || self.tokens.requires_token()
    }

    /// Returns whether a browser request uses an allowed host name. This prevents DNS rebinding: if
    /// no credentials are required, the host must be a loopback name.
    pub fn allows_host<B>(&self, request: &Request<B>) -> bool {
        self.requires_credentials() || is_local(request)
    }

    /// Checks that the sender of a request has the permission that its method or route needs.
    ///
    /// # Errors
    /// Returns Unauthenticated if the token or certificate is missing or invalid, and
    /// PermissionDenied if the call needs another role.
    pub(crate) fn authorize_request<B>(
        &self,
        request: &Request<B>,
        permission: Permission,
    ) -> Result<(), Status> {
        if permission == Permission::Public {
            return Ok(());
        }
        let is_anonymous = self.is_local_plaintext || !self.requires_credentials();
        if is_anonymous && permission != Permission::Metrics {
            check_local_user(request)?;
        }

        let authorization = request.headers().get(AUTHORIZATION);
        let chain = request
            .extensions()
            .get::<TlsConnectInfo<TcpConnectInfo>>()
            .and_then(TlsConnectInfo::peer_certs);
        self.authorize(
            request.uri().path(),
            permission.roles(),
            authorization.map(|value| value.as_bytes()),
            chain.as_deref().map(Vec::as_slice),
        )
    }

    /// `chain` is the caller's certificate chain, leaf first.
    fn authorize(
        &self,
        path: &str,
        demanded: Roles,
        authorization: Option<&[u8]>,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Result<(), Status> {
        if self.is_local_plaintext {
            return authorize_local_plaintext(demanded);
        }
        let mut roles = Roles::ALL;
        let own = chain.and_then(|chain| chain.first());
        if self.certificates && own.is_none() {
            if !self.admits_readers || !self.tokens.requires_token() {
                return Err(Status::unauthenticated("a client certificate is required"));
            }
            roles = Roles::new(&[Role::Reader]);
        } else if self.certificates
            && let Some(own) = own
        {
            roles = certificate_roles(own);
            if roles.is_empty() {
                return Err(Status::permission_denied(format!(
                    "the client certificate has no role: it needs a URI like {} among its subject \
                     alternative names; generate one with `tina certs`",
                    Role::Worker.uri()
                )));
            }
        }
        let by_token = self.tokens.roles(authorization)?;
        if !roles.and(by_token).and(demanded).is_empty() {
            return Ok(());
        }
        let held = if !self.certificates {
            format!("the token is for {by_token}")
        } else if own.is_none() {
            "without a client certificate, only a reader's token is accepted".to_owned()
        } else if by_token == Roles::ALL {
            format!("the certificate is for {roles}")
        } else {
            format!("the certificate is for {roles}, and the token for {by_token}")
        };
        Err(Status::permission_denied(format!(
            "{path} is for {demanded}; {held}"
        )))
    }
}

fn authorize_local_plaintext(demanded: Roles) -> Result<(), Status> {
    if demanded.has(Role::Reader) {
        return Ok(());
    }
    Err(Status::permission_denied(
        "without TLS, this run only reports its status: name the run's folder instead of its \
         address, use its join file, or give its CA certificate with --ca and a token",
    ))
}

fn check_local_user<B>(request: &Request<B>) -> Result<(), Status> {
    let ends = connection_of(request).and_then(|info| info.remote_addr.zip(info.local_addr));
    let is_owner = match ends {
        Some((client, server)) => local_user::is_owner(local_user::current(), client, server),
        // A simulated connection has no socket.
        None => platform::is_simulated(),
    };
    if !is_owner {
        return Err(Status::permission_denied(
            "without a token, this port serves only connections that the system attributes to the \
             user who opened it; that user can set TINA_TOKEN, and give you a token \
             (docs/security.md)",
        ));
    }
    Ok(())
}

fn connection_of<B>(request: &Request<B>) -> Option<&TcpConnectInfo> {
    let extensions = request.extensions();
    let with_tls = extensions.get::<TlsConnectInfo<TcpConnectInfo>>();
    with_tls.map(TlsConnectInfo::get_ref).or(extensions.get())
}

fn peer_of<B>(request: &Request<B>) -> Option<SocketAddr> {
    connection_of(request)?.remote_addr()
}

/// Returns the host and port that the caller addressed the request to.
pub fn host_of<B>(request: &Request<B>) -> Option<&str> {
    let header = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(|host| host.as_str());
    authority.or(header)
}

/// Returns whether the request is addressed to a loopback host.
fn is_local<B>(request: &Request<B>) -> bool {
    host_of(request).is_some_and(tina_base::host::is_loopback)
}

/// Returns the roles in a certificate, which are `urn:tina:role:ROLE` URIs among its subject
/// alternative names. The TLS layer must already have verified the certificate.
pub fn certificate_roles(certificate: &CertificateDer<'_>) -> Roles {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else {
        return Roles::NONE;
    };
    let named: Vec<Role> = certificate
        .valid_uri_names()
        .filter_map(|uri| Role::ALL.into_iter().find(|role| role.uri() == uri))
        .collect();
    Roles::new(&named)
}

/// Middleware that authorizes each call to a service. Unlike a tonic interceptor, it sees which
/// method is called.
#[derive(Clone, Debug)]
pub struct AuthGate<S> {
    inner: S,
    admission: AuthPolicy,
    methods: &'static [(&'static str, Permission)],
}

impl<S> AuthGate<S> {
    /// `methods` names the service's methods with their permissions. Nobody may call any other.
    pub fn new(
        inner: S,
        admission: AuthPolicy,
        methods: &'static [(&'static str, Permission)],
    ) -> Self {
        Self {
            inner,
            admission,
            methods,
        }
    }
}

impl<S: NamedService> AuthGate<S> {
    fn authorize<B>(&self, request: &Request<B>) -> Result<(), Status> {
        let path = request.uri().path();
        let method = path.strip_prefix(&format!("/{}/", S::NAME));
        let declared = self.methods.iter().find(|(name, _)| Some(*name) == method);
        let Some((_, permission)) = declared else {
            return Err(Status::permission_denied(format!(
                "{path}: no role may call this method; check its name"
            )));
        };
        self.admission.authorize_request(request, *permission)
    }
}

impl<S: NamedService> NamedService for AuthGate<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for AuthGate<S>
where
    S: NamedService + Service<Request<B>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let peer = peer_of(&request);
        let refusals = &self.admission.refusals;
        if let Some(peer) = peer {
            refusals.called(peer);
        }
        // This comes first, because another run's client has other credentials, and this run
        // shouldn't get a warning about them.
        if let Some(own) = &self.admission.run_id
            && let Err(status) = run_id::check(request.headers(), own)
        {
            return Either::Right(ready(Ok(status.into_http())));
        }
        if let Err(status) = self.authorize(&request) {
            refusals.refused(peer, status.message());
            return Either::Right(ready(Ok(status.into_http())));
        }
        Either::Left(self.inner.call(request))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::{super::role_token, *};

    const WORK: Permission = Permission::Sample;
    const STATUS: Permission = Permission::Read;
    const PUBLISH: Permission = Permission::Train;

    fn call(admission: &AuthPolicy, needed: Permission, token: Option<&str>) -> Result<(), Code> {
        let header = token.map(|token| format!("Bearer {token}"));
        admission
            .authorize(
                "/",
                needed.roles(),
                header.as_deref().map(str::as_bytes),
                None,
            )
            .map_err(|status| {
                assert!(!status.message().contains("s3cret"), "{status}");
                status.code()
            })
    }

    #[test]
    fn a_role_s_token_opens_what_is_for_the_role_and_the_secret_everything() {
        let admission = AuthPolicy::new(TokenCheck::new(Some("s3cret")), false);
        for needed in [WORK, STATUS, PUBLISH] {
            assert_eq!(call(&admission, needed, Some("s3cret")), Ok(()));
            for wrong in [None, Some("s3cre"), Some("")] {
                assert_eq!(call(&admission, needed, wrong), Err(Code::Unauthenticated));
            }
        }
        let reader = role_token("s3cret", Role::Reader);
        assert_eq!(call(&admission, STATUS, Some(&reader)), Ok(()));
        for needed in [WORK, PUBLISH, Permission::Operate] {
            assert_eq!(
                call(&admission, needed, Some(&reader)),
                Err(Code::PermissionDenied)
            );
        }
        let worker = role_token("s3cret", Role::Worker);
        assert_eq!(call(&admission, WORK, Some(&worker)), Ok(()));
        assert_eq!(
            call(&admission, PUBLISH, Some(&worker)),
            Err(Code::PermissionDenied)
        );
    }

    #[test]
    fn a_method_without_a_permission_is_closed_even_to_the_secret() {
        struct Example;
        impl NamedService for Example {
            const NAME: &'static str = "tina.v1.Example";
        }

        let admission = AuthPolicy::new(TokenCheck::new(Some("s3cret")), false);
        let gate = AuthGate::new(Example, admission, &[("Get", Permission::Read)]);
        let call = |path| {
            let request = Request::post(path).header(AUTHORIZATION, "Bearer s3cret");
            let outcome = gate.authorize(&request.body(()).unwrap());
            outcome.map_err(|status| status.code())
        };
        assert_eq!(call("/tina.v1.Example/Get"), Ok(()));
        for path in [
            "/tina.v1.Example/Delete",
            "/tina.v1.Example/Get/",
            "/tina.v1.Other/Get",
        ] {
            assert_eq!(call(path), Err(Code::PermissionDenied), "{path}");
        }
    }

    #[test]
    fn without_credentials_a_caller_of_unknown_origin_gets_only_the_metrics() {
        let admission = AuthPolicy::new(TokenCheck::new(None), false);
        let request = Request::new(());
        let refusal = admission.authorize_request(&request, Permission::Read);
        assert_eq!(refusal.unwrap_err().code(), Code::PermissionDenied);
        assert!(
            admission
                .authorize_request(&request, Permission::Metrics)
                .is_ok()
        );
    }

    #[test]
    fn without_token_and_certificates_all_may_do_all() {
        let admission = AuthPolicy::new(TokenCheck::new(None), false);
        assert_eq!(call(&admission, PUBLISH, None), Ok(()));
    }

    #[test]
    fn where_certificates_are_asked_for_a_token_alone_is_not_enough() {
        let admission = AuthPolicy::new(TokenCheck::new(Some("s3cret")), true);
        assert_eq!(
            call(&admission, WORK, Some("s3cret")),
            Err(Code::Unauthenticated)
        );
        let junk = CertificateDer::from(vec![0x30, 0x03, 1, 2, 3]);
        assert!(certificate_roles(&junk).is_empty());
        let status = admission
            .authorize("/", WORK.roles(), Some(b"Bearer s3cret"), Some(&[junk]))
            .unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied);
    }

    #[test]
    fn only_this_machine_s_own_names_are_local() {
        let local = |host: &str| {
            let request = Request::builder().header(HOST, host).body(());
            is_local(&request.unwrap())
        };
        for host in [
            "localhost:7460",
            "localhost",
            "127.0.0.1:7460",
            "[::1]:7460",
            "[::1]",
        ] {
            assert!(local(host), "{host}");
        }
        for host in [
            "evil.example:7460",
            "10.0.0.1",
            "localhost.evil.example",
            "",
        ] {
            assert!(!local(host), "{host}");
        }
    }
}
