//! Configures the HTTP client of `object_store`, whose own options can't turn redirects off. All other
//! options mean what they mean to its own client.

use std::{error::Error, time::Duration};

use object_store::{
    ClientConfigKey as Key, ClientOptions,
    client::{HttpClient, HttpConnector},
};
use reqwest::{Certificate, Client, ClientBuilder, NoProxy, Proxy, redirect::Policy};

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
pub(crate) struct Http;

impl HttpConnector for Http {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = client(options).map_err(|source| object_store::Error::Generic {
            store: "HTTP client",
            source,
        })?;
        Ok(HttpClient::new(client))
    }
}

fn client(options: &ClientOptions) -> Result<Client, Failure> {
    if !is_on(options, Key::NoSystemCertificates)?
        && let Ok(client) = builder(options)?.build()
    {
        return Ok(client);
    }
    // A machine without CA certificates can still use an `http://` endpoint.
    Ok(builder(options)?.tls_certs_only([]).build()?)
}

fn builder(options: &ClientOptions) -> Result<ClientBuilder, Failure> {
    if is_on(options, Key::Http2Only)? {
        return Err(
            "http2_only isn't supported, because Tina reaches a store over HTTP/1.1".into(),
        );
    }
    let builder = Client::builder()
        // A redirect would take the session token and the uploaded data to another host.
        .redirect(Policy::none())
        .http1_only()
        .https_only(!is_on(options, Key::AllowHttp)?)
        .tls_danger_accept_invalid_certs(is_on(options, Key::AllowInvalidCertificates)?);
    let mut builder = with_timeouts(with_proxy(builder, options)?, options)?;

    if let Some(agent) = options.get_config_value(&Key::UserAgent) {
        builder = builder.user_agent(agent);
    }
    if let Some(count) = options.get_config_value(&Key::PoolMaxIdlePerHost) {
        builder = builder.pool_max_idle_per_host(count.parse()?);
    }
    Ok(builder)
}

fn with_proxy(
    mut builder: ClientBuilder,
    options: &ClientOptions,
) -> Result<ClientBuilder, Failure> {
    let Some(url) = options.get_config_value(&Key::ProxyUrl) else {
        return Ok(builder);
    };
    if let Some(pem) = options.get_config_value(&Key::ProxyCaCertificate) {
        builder = builder.tls_certs_merge([Certificate::from_pem(pem.as_bytes())?]);
    }
    let excludes = options.get_config_value(&Key::ProxyExcludes);
    let excludes = excludes.as_deref().and_then(NoProxy::from_string);
    Ok(builder.proxy(Proxy::all(url)?.no_proxy(excludes)))
}

fn with_timeouts(
    mut builder: ClientBuilder,
    options: &ClientOptions,
) -> Result<ClientBuilder, Failure> {
    if let Some(timeout) = duration(options, Key::ConnectTimeout)? {
        builder = builder.connect_timeout(timeout);
    }
    if let Some(timeout) = duration(options, Key::ReadTimeout)? {
        builder = builder.read_timeout(timeout);
    }
    if let Some(timeout) = duration(options, Key::PoolIdleTimeout)? {
        builder = builder.pool_idle_timeout(timeout);
    }
    // The default for a whole request doesn't apply, because the store sets a deadline by its size.
    let default = duration(&ClientOptions::default(), Key::Timeout)?;
    if let Some(timeout) = duration(options, Key::Timeout)?
        && Some(timeout) != default
    {
        builder = builder.timeout(timeout);
    }
    Ok(builder)
}

fn duration(options: &ClientOptions, key: Key) -> Result<Option<Duration>, Failure> {
    let Some(text) = options.get_config_value(&key) else {
        return Ok(None);
    };
    let parsed = humantime::parse_duration(&text);
    let invalid = |error| format!("{} is {text:?}: {error}", key.as_ref());
    Ok(Some(parsed.map_err(invalid)?))
}

fn is_on(options: &ClientOptions, key: Key) -> Result<bool, Failure> {
    let text = options.get_config_value(&key).unwrap_or_default();
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Ok(true),
        "0" | "false" | "off" | "no" | "n" => Ok(false),
        _ => Err(format!("{} is {text:?}; write true or false", key.as_ref()).into()),
    }
}
