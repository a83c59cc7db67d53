//! An HTTP connector for the `object_store` crate, built on the same HTTP client that Tina uses for
//! the Hugging Face Hub.

use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use object_store::{
    ClientConfigKey, ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use ureq::{
    Agent, Error,
    http::{Method, Request, request::Parts},
};

/// The size limit of a response. It equals S3's limit for a single PUT.
const MAX_RESPONSE_BYTES: u64 = 5 << 30;

#[derive(Debug)]
pub(crate) struct Http;

impl HttpConnector for Http {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Client::new(options)))
    }
}

#[derive(Clone, Debug)]
struct Client {
    agent: Agent,
    /// `object_store` sets a short timeout for a cloud's metadata service, which other machines
    /// don't have.
    connect_timeout: Option<Duration>,
}

impl Client {
    fn new(options: &ClientOptions) -> Self {
        let agent = tina_http_client::agent();
        let wanted = options.get_config_value(&ClientConfigKey::ConnectTimeout);
        let wanted = wanted.and_then(|text| humantime::parse_duration(&text).ok());
        Self {
            connect_timeout: wanted.or(agent.config().timeouts().connect),
            agent,
        }
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let client = self.clone();
        let response = tokio::task::spawn_blocking(move || send(&client, parts, &body)).await;
        response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?
    }
}

/// Sends a request and reads the whole response. This blocks the thread.
fn send(client: &Client, parts: Parts, body: &[u8]) -> Result<HttpResponse, HttpError> {
    let agent = &client.agent;
    let bare = [Method::GET, Method::HEAD, Method::DELETE].contains(&parts.method);
    // Redirects aren't followed, because a request's signature is valid for only one host.
    // `object_store` reports a redirect as an error with an explanation; the usual cause is a wrong
    // region.
    let response = if bare && body.is_empty() {
        let request = agent.configure_request(Request::from_parts(parts, ()));
        agent.run(
            request
                .timeout_connect(client.connect_timeout)
                .max_redirects(0)
                .build(),
        )
    } else {
        let request = agent.configure_request(Request::from_parts(parts, body));
        agent.run(
            request
                .timeout_connect(client.connect_timeout)
                .max_redirects(0)
                .build(),
        )
    };
    let (parts, body) = response.map_err(failed)?.into_parts();
    let body = body
        .into_with_config()
        .limit(MAX_RESPONSE_BYTES)
        .read_to_vec();
    let body = body.map_err(failed)?;
    Ok(HttpResponse::from_parts(parts, body.into()))
}

/// Converts an HTTP client error to `object_store`'s error type, whose kind determines whether the
/// request is retried.
fn failed(error: Error) -> HttpError {
    let kind = match &error {
        Error::Timeout(_) => HttpErrorKind::Timeout,
        Error::HostNotFound | Error::ConnectionFailed => HttpErrorKind::Connect,
        Error::Io(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            HttpErrorKind::Connect
        }
        Error::Io(_) => HttpErrorKind::Interrupted,
        _ => HttpErrorKind::Unknown,
    };
    HttpError::new(kind, error)
}

#[cfg(test)]
mod tests {
    use object_store::{ObjectStoreExt as _, aws::AmazonS3Builder, path::Path};
    use tina_test_support::http::{MockServer, Response};

    use super::*;

    #[test]
    fn the_connect_timeout_is_the_one_that_object_store_asks_for() {
        let second = Duration::from_secs(1);
        let options = ClientOptions::new().with_connect_timeout(second);
        assert_eq!(Client::new(&options).connect_timeout, Some(second));
    }

    /// The error message must point to the region when a bucket isn't in `AWS_REGION`. S3 then
    /// returns a redirect without a `Location` header.
    #[tokio::test]
    async fn a_wrong_region_is_named() {
        let server = MockServer::start(|_| Response::new(301));
        let store = AmazonS3Builder::new()
            .with_http_connector(Http)
            .with_bucket_name("mine")
            .with_region("us-east-1")
            .with_access_key_id("id")
            .with_secret_access_key("secret")
            .with_endpoint(server.url())
            .with_allow_http(true)
            .build()
            .unwrap();
        let error = store.get(&Path::from("run.json")).await.unwrap_err();
        assert!(
            error.to_string().contains("incorrectly configured region"),
            "{error}"
        );
    }
}
