//! Calls over HTTP/1.1, for what a member does not offer through gRPC.

use std::{error::Error, iter::successors};

use anyhow::anyhow;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, StatusCode, client::conn::http1, header};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;

use crate::{Member, Members};

/// Maximum size of a page. The metrics of an etcd have up to a megabyte.
const MAX_PAGE_BYTES: usize = 32 << 20;

/// A response, whatever its status.
pub struct Page {
    /// The HTTP status.
    pub status: StatusCode,
    /// The whole body.
    pub body: Bytes,
    /// The server's certificate in DER, if the connection has TLS.
    pub certificate: Option<Vec<u8>>,
}

impl Members {
    /// Gets `path` from a member, or posts `json` there. Each call has its own connection, and no token.
    ///
    /// # Errors
    /// The member does not respond in time. The text names its endpoint.
    pub async fn page(
        &self,
        member: &Member,
        path: &str,
        json: Option<Vec<u8>>,
    ) -> anyhow::Result<Page> {
        let result = timeout(self.call_timeout, self.exchange(member, path, json)).await;
        let result = result.unwrap_or_else(|_| Err("no answer in time".into()));
        result.map_err(|error| {
            // The operating system's connection error is the last in the chain.
            let error: &dyn Error = &*error;
            let causes = successors(Some(error), |error| (*error).source());
            anyhow!("{}: {}", member.endpoint, causes.last().unwrap_or(error))
        })
    }

    async fn exchange(
        &self,
        member: &Member,
        path: &str,
        json: Option<Vec<u8>>,
    ) -> Result<Page, BoxError> {
        let dialer = self.dialer.clone();
        let stream = dialer.connect(member.uri.clone(), b"http/1.1").await?;
        let certificate = stream.certificates().first().map(|own| own.to_vec());
        let (mut sender, connection) = http1::handshake(stream).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let host = member.uri.authority().map_or("", |host| host.as_str());
        let request = Request::builder().uri(path).header(header::HOST, host);
        let request = match json {
            Some(json) => request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, "application/json")
                .body(Full::new(Bytes::from(json)))?,
            None => request.body(Full::default())?,
        };
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_PAGE_BYTES).collect().await?;
        Ok(Page {
            status: head.status,
            body: body.to_bytes(),
            certificate,
        })
    }
}
