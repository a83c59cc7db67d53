//! Configures the HTTP client of `object_store`, whose own options can't turn redirects off.

use object_store::{
    ClientConfigKey, ClientOptions,
    client::{HttpClient, HttpConnector},
};
use reqwest::{Client, ClientBuilder, redirect::Policy};

#[derive(Debug)]
pub(crate) struct Http;

impl HttpConnector for Http {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // A machine without CA certificates can still use an `http://` endpoint.
        let client = builder(options).build();
        let client = client.or_else(|_| builder(options).tls_certs_only([]).build());
        let client = client.map_err(|error| object_store::Error::Generic {
            store: "HTTP client",
            source: error.into(),
        })?;
        Ok(HttpClient::new(client))
    }
}

/// There is no timeout for a whole request, because the store sets a deadline by its size.
fn builder(options: &ClientOptions) -> ClientBuilder {
    // A redirect would take the session token and the uploaded data to another host.
    let builder = Client::builder().redirect(Policy::none()).http1_only();
    let timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout);
    match timeout.and_then(|text| humantime::parse_duration(&text).ok()) {
        Some(timeout) => builder.connect_timeout(timeout),
        None => builder,
    }
}
