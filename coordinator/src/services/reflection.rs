//! gRPC server reflection, with which tools such as grpcurl discover the API.
//!
//! Few runs get such a call, so the descriptors are decoded when the first one arrives.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    sync::{Arc, LazyLock},
};

use futures::future::Either;
use tina_proto::FILE_DESCRIPTOR_SET;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Context, Poll, Service,
        http::{Request, Response},
    },
    server::NamedService,
};
use tonic_reflection::server::{Builder, Error};

use super::{SERVICES, STANDARD_SERVICES};

/// Returns a builder that knows all of the coordinator's services.
pub(super) fn builder() -> Builder<'static> {
    let mut builder = Builder::configure();
    for name in SERVICES.into_iter().chain(STANDARD_SERVICES) {
        builder = builder.with_service_name(name);
    }
    builder
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// A reflection service that is built on its first call.
pub(super) struct LazyReflection<S>(Arc<LazyLock<Result<S, Error>>>);

impl<S> LazyReflection<S> {
    pub(super) fn new(build: fn() -> Result<S, Error>) -> Self {
        Self(Arc::new(LazyLock::new(build)))
    }
}

impl<S> Clone for LazyReflection<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: NamedService> NamedService for LazyReflection<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LazyReflection<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Response<Body>, Infallible>>>;

    /// The servers that tonic generates are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match LazyLock::force(&self.0) {
            Ok(service) => Either::Left(service.clone().call(request)),
            Err(error) => {
                let message = format!("gRPC server reflection can't be set up: {error}");
                Either::Right(ready(Ok(Status::internal(message).into_http())))
            }
        }
    }
}
