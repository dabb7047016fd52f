//! One fetch of an issuer's keys: from a file, from a URL, or by discovery.

use std::{error::Error, iter::successors, path::Path, sync::Arc};

use address::{Connector, DialOptions, Proxies};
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
    files::{self, run_blocking},
    key_set::KeySet,
    limits::{FETCH_TIMEOUT, MAX_DOCUMENT_BYTES},
    location::CheckedUrl,
    refusal::quote,
    settings::{IssuerSource, KeySource},
};

/// The fields of a discovery document that are used.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

/// Fetches and parses an issuer's keys. The error is a message for the log.
pub(crate) async fn fetch(source: &IssuerSource) -> Result<KeySet, String> {
    let document = timeout(FETCH_TIMEOUT, fetch_document(source))
        .await
        .map_err(|_| format!("no answer within {FETCH_TIMEOUT:?}"))??;
    KeySet::parse(&document)
}

async fn fetch_document(source: &IssuerSource) -> Result<Bytes, String> {
    match &source.key_source {
        KeySource::File(path) => read_file("jwksFile", path).await.map(Bytes::from),
        // The second URL is the configured one, whose origin may receive the bearer token.
        KeySource::KeySet(url) => http_get(source, url, url).await,
        KeySource::Discovery(url) => {
            // Try the fallback after any error, because servers answer an unknown path in many ways: with 404, 403, a
            // redirect or a login page.
            let keys_url = match (discover(source, url).await, &source.fallback) {
                (Err(first_error), Some(fallback)) => discover(source, fallback)
                    .await
                    .map_err(|fallback_error| format!("{first_error}; {fallback_error}"))?,
                (discovered, _) => discovered?,
            };
            http_get(source, &keys_url, url).await
        }
    }
}

/// Fetches the discovery document at `url`, and returns the URL of the keys.
async fn discover(source: &IssuerSource, url: &CheckedUrl) -> Result<CheckedUrl, String> {
    key_set_url(&source.issuer_url, url, &http_get(source, url, url).await?)
}

/// The URL of the keys in the discovery document that was fetched from `url`.
pub(crate) fn key_set_url(
    issuer: &str,
    url: &CheckedUrl,
    document: &[u8],
) -> Result<CheckedUrl, String> {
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
    let keys_url = CheckedUrl::parse(&discovered.jwks_uri)
        .map_err(|problem| format!("the jwks_uri of {url}: {problem}"))?;
    // Refuse a remote issuer that points to this server's loopback, and a step from HTTPS to HTTP. HTTP URLs are always
    // on loopback, so one message covers both.
    let leads_to_loopback = keys_url.is_loopback() && !url.is_loopback();
    let downgrades_to_http = url.is_https() && !keys_url.is_https();
    if leads_to_loopback || downgrades_to_http {
        return Err(format!(
            "{url} names {keys_url} for its keys, which is on this machine; if that is intended, set jwksURL"
        ));
    }
    Ok(keys_url)
}

/// Gets a document on a new connection. The bearer token goes only to the origin of the `configured_url` URL, and
/// redirects are not followed.
async fn http_get(
    source: &IssuerSource,
    url: &CheckedUrl,
    configured_url: &CheckedUrl,
) -> Result<Bytes, String> {
    let mut request = Request::get(url.uri())
        .header(ACCEPT, "application/json, application/jwk-set+json")
        .header(USER_AGENT, concat!("cairn/", env!("CARGO_PKG_VERSION")));
    let has_configured_origin = url.has_origin_of(configured_url);
    if let Some(path) = source.token_file.as_ref().filter(|_| has_configured_origin) {
        request = request.header(AUTHORIZATION, read_bearer_token(path).await?);
    }

    let describe_error = |error: &(dyn Error + 'static)| {
        let root_cause = successors(Some(error), |error| (*error).source()).last();
        format!("GET {url}: {}", root_cause.unwrap_or(error))
    };
    let request = request
        .body(Empty::<Bytes>::new())
        .map_err(|error| describe_error(&error))?;

    let client_builder = Client::builder(TokioExecutor::new());
    let connector = Connector::new(DialOptions {
        timeout: FETCH_TIMEOUT,
        source_address: None,
        write_timeout: None,
    })
    .with_proxies(Proxies::from_environment());
    let pending_response = if url.is_https() {
        let connector = HttpsConnector::from((connector, load_tls_config(source).await?));
        client_builder.build(connector).request(request)
    } else {
        client_builder.build(connector).request(request)
    };
    let response = pending_response
        .await
        .map_err(|error| describe_error(&error))?;

    let status = response.status();
    if status != StatusCode::OK {
        let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        let advice = match &source.token_file {
            _ if status.is_redirection() => {
                "; redirects are not followed: set discoveryURL or jwksURL to the final URL"
            }
            _ if !is_denied => "",
            None => "; if the issuer needs a bearer token, set tokenFile",
            Some(_) if has_configured_origin => {
                "; check the token in tokenFile and its permissions"
            }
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

/// Builds the TLS configuration. The CA bundle is read for each fetch, so that a changed one takes effect.
async fn load_tls_config(source: &IssuerSource) -> Result<Arc<ClientConfig>, String> {
    let options = tls::Options {
        trusted_ca: source.ca_file.clone(),
        ..tls::Options::default()
    };
    run_blocking(move || {
        Tls::load("oidc", options)
            .and_then(|tls| tls.client_config())
            .map_err(|error| format!("caFile: {error}"))
    })
    .await
}

/// Reads `tokenFile`, and returns the value of the `Authorization` header.
async fn read_bearer_token(path: &Path) -> Result<HeaderValue, String> {
    let bytes = read_file("tokenFile", path).await?;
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

/// Reads a file on a blocking thread. `field` is the setting that names the file, for the error message.
async fn read_file(field: &'static str, path: &Path) -> Result<Vec<u8>, String> {
    let path = path.to_owned();
    let read = move || {
        files::read(&path)
            .map_err(|error| format!("could not read {field} {}: {error}", path.display()))
    };
    run_blocking(read).await
}
