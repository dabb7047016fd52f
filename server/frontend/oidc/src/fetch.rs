//! One fetch of an issuer's keys: from a file, from a URL, or by discovery.

use std::{error::Error, iter::successors, path::Path, sync::Arc};

use address::{Connector, Dial, Proxies};
use bytes::Bytes;
use http::{
    HeaderValue, Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION, USER_AGENT},
};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use serde::Deserialize;
use tls::{ClientConfig, Tls};
use tokio::time::timeout;

use crate::{
    files::{self, blocking},
    key_set::KeySet,
    limits::{FETCH_TIMEOUT, MAX_DOCUMENT_BYTES},
    location::Location,
    refusal::quote,
    settings::{KeySource, Source},
};

/// The fields of a discovery document that are used.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

/// Fetches the keys. The error is for the log.
pub(crate) async fn fetch(source: &Source) -> Result<KeySet, String> {
    let bytes = timeout(FETCH_TIMEOUT, fetch_document(source)).await;
    KeySet::parse(&bytes.map_err(|_| format!("no answer within {FETCH_TIMEOUT:?}"))??)
}

async fn fetch_document(source: &Source) -> Result<Bytes, String> {
    match &source.key_source {
        KeySource::File(path) => read("jwksFile", path).await.map(Bytes::from),
        KeySource::KeySet(url) => get(source, url, url).await,
        KeySource::Discovery(url) => {
            // Servers answer an unknown path in many ways: with 404, 403, a redirect or a login page.
            let keys_url = match (discover(source, url).await, &source.fallback) {
                (Err(first), Some(fallback)) => discover(source, fallback)
                    .await
                    .map_err(|second| format!("{first}; {second}"))?,
                (discovered, _) => discovered?,
            };
            get(source, &keys_url, url).await
        }
    }
}

async fn discover(source: &Source, url: &Location) -> Result<Location, String> {
    key_set_url(&source.url, url, &get(source, url, url).await?)
}

/// The URL of the keys in the discovery document that was fetched from `url`.
pub(crate) fn key_set_url(
    issuer: &str,
    url: &Location,
    document: &[u8],
) -> Result<Location, String> {
    let discovered: Discovery = serde_json::from_slice(document).map_err(|error| {
        let error = quote(&error.to_string());
        format!("{url} is not a discovery document: {error}")
    })?;
    if discovered.issuer != issuer {
        return Err(format!(
            "{url} is of the issuer {}, and url is {issuer:?}: they must be equal",
            quote(&discovered.issuer)
        ));
    }
    let keys_url = Location::parse(&discovered.jwks_uri)
        .map_err(|problem| format!("the jwks_uri of {url}: {problem}"))?;
    if keys_url.is_loopback() && !url.is_loopback() || url.is_https() && !keys_url.is_https() {
        return Err(format!(
            "{url} names {keys_url} for its keys, which is on this machine; if that is intended, set jwksURL"
        ));
    }
    Ok(keys_url)
}

/// Gets a document on a new connection. The bearer token goes only to the origin of the `configured` URL, and
/// redirects are not followed.
async fn get(source: &Source, url: &Location, configured: &Location) -> Result<Bytes, String> {
    let mut request = Request::get(url.uri())
        .header(ACCEPT, "application/json, application/jwk-set+json")
        .header(USER_AGENT, concat!("cairn/", env!("CARGO_PKG_VERSION")));
    let is_configured = url.has_origin_of(configured);
    if let Some(path) = source.token_file.as_ref().filter(|_| is_configured) {
        request = request.header(AUTHORIZATION, read_bearer_token(path).await?);
    }

    let describe_error = |error: &(dyn Error + 'static)| {
        let cause = successors(Some(error), |error| (*error).source()).last();
        format!("GET {url}: {}", cause.unwrap_or(error))
    };
    let request = request
        .body(Empty::<Bytes>::new())
        .map_err(|error| describe_error(&error))?;

    let client = Client::builder(TokioExecutor::new());
    let connector = Connector::new(Dial {
        timeout: FETCH_TIMEOUT,
        local: None,
        write_timeout: None,
    })
    .with_proxies(Proxies::from_environment());
    let sent = if url.is_https() {
        let connector = HttpsConnector::from((connector, load_tls_config(source).await?));
        client.build(connector).request(request)
    } else {
        client.build(connector).request(request)
    };
    let response = sent.await.map_err(|error| describe_error(&error))?;

    let status = response.status();
    if status != StatusCode::OK {
        let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        let advice = match &source.token_file {
            _ if status.is_redirection() => {
                "; redirects are not followed: set discoveryURL or jwksURL to the final URL"
            }
            _ if !is_denied => "",
            None => "; if the issuer needs a bearer token, set tokenFile",
            Some(_) if is_configured => "; check the token in tokenFile and its permissions",
            Some(_) => "; tokenFile is not sent to another origin than configured: set jwksURL",
        };
        return Err(format!("GET {url}: status {status}{advice}"));
    }

    let body = Limited::new(response.into_body(), MAX_DOCUMENT_BYTES);
    match body.collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => Err(format!(
            "GET {url}: the answer has more than {MAX_DOCUMENT_BYTES} bytes"
        )),
        Err(error) => Err(describe_error(&*error)),
    }
}

/// Reads the CA bundle, so that a changed one is in use at the next fetch.
async fn load_tls_config(source: &Source) -> Result<Arc<ClientConfig>, String> {
    let options = tls::Options {
        trusted_ca: source.ca_file.clone(),
        ..tls::Options::default()
    };
    blocking(move || {
        Tls::load("oidc", options)
            .and_then(|tls| tls.client_config())
            .map_err(|error| format!("caFile: {error}"))
    })
    .await
}

async fn read_bearer_token(path: &Path) -> Result<HeaderValue, String> {
    let bytes = read("tokenFile", path).await?;
    let token = bytes.trim_ascii();
    let mut value = HeaderValue::from_bytes(&[b"Bearer ", token].concat())
        .ok()
        .filter(|_| !token.is_empty())
        .ok_or_else(|| {
            format!(
                "tokenFile {} must contain one token on one line",
                path.display()
            )
        })?;
    value.set_sensitive(true);
    Ok(value)
}

async fn read(field: &'static str, path: &Path) -> Result<Vec<u8>, String> {
    let path = path.to_owned();
    let read = move || {
        files::read(&path)
            .map_err(|error| format!("could not read {field} {}: {error}", path.display()))
    };
    blocking(read).await
}
