//! Timeouts for calls to a store. The `object_store` crate has none, so a dead connection or a hung volume would stop
//! the backup forever, without an error.

use std::time::Duration;

use tokio::time::timeout;

use crate::error::Error;

/// How long a store may take for one small object, one part, one piece of a download, or one page of a listing.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for a call for at most `limit`. `action` completes the error's "could not …".
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    action: &str,
    call: impl Future<Output = object_store::Result<T>>,
) -> Result<T, Error> {
    match timeout(limit, call).await {
        Ok(result) => result.map_err(|error| Error::store(action.to_owned(), &error)),
        Err(_) => Err(Error::timeout(action.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};

    use tokio::{
        io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
        net::{TcpListener, TcpStream},
        time::{Instant, pause, sleep},
    };

    use super::*;
    use crate::{Archive, HistoryId, Manifest, Variables};

    /// How the mock store behaves after it has begun a response that it never finishes.
    #[derive(Clone, Copy, Debug)]
    enum Stall {
        /// It sends nothing more.
        Silence,
        /// It sends a space every 10 s, as S3 does to keep a connection alive.
        KeepaliveSpaces,
    }

    /// Answers one request as S3 does. The first request whose request line contains `stall_on` stalls instead.
    async fn serve(
        stream: TcpStream,
        stall_on: &mut Option<&str>,
        stall: Stall,
    ) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        // Read the request's head up to the empty line, then discard its body.
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let mut lines = head.lines();
        let request_line = lines.next().unwrap_or_default();
        let length = lines.find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;

        let stalls = stall_on
            .take_if(|text| request_line.contains(*text))
            .is_some();
        if !stalls {
            // One body serves all requests: it has the fields that beginning and completing an upload need.
            let body = "<R><UploadId>1</UploadId><ETag>e</ETag></R>";
            let head = "HTTP/1.1 200 OK\r\nconnection: close\r\netag: e\r\n\r\n";
            return stream.write_all(format!("{head}{body}").as_bytes()).await;
        }
        // Only a response body can stall, and the client reads that of a PUT only if the status is an error.
        let status = if request_line.starts_with("PUT") {
            400
        } else {
            200
        };
        // "X" is an arbitrary reason phrase. The final space begins the body, which never ends.
        let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n ");
        stream.write_all(head.as_bytes()).await?;
        tokio::spawn(async move {
            // With the clock paused, tokio skips ahead to each timer, so that long timeouts take no real time.
            pause();
            loop {
                sleep(Duration::from_secs(10)).await;
                if matches!(stall, Stall::KeepaliveSpaces) && stream.write_all(b" ").await.is_err()
                {
                    return;
                }
            }
        });
        Ok(())
    }

    /// Uploads a base to a store that stalls once, expects a timeout, and then a successful retry. Returns the
    /// simulated time until the timeout.
    async fn time_until_upload_fails(stall_on: &'static str, stall: Stall) -> Duration {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let mut stall_on = Some(stall_on);
            while let Ok((stream, _)) = listener.accept().await {
                // The client closes connections that it no longer needs.
                let _ = serve(stream, &mut stall_on, stall).await;
            }
        });
        let variables = Variables::from([
            ("AWS_ENDPOINT_URL".to_owned(), endpoint),
            ("AWS_ACCESS_KEY_ID".to_owned(), "key".to_owned()),
            ("AWS_SECRET_ACCESS_KEY".to_owned(), "secret".to_owned()),
        ]);
        let location = "s3://b".parse().unwrap();
        let create = true;
        let archive = Archive::open(&location, &variables, create).await.unwrap();
        let upload_base = async || {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(b"database").unwrap();
            file.rewind().unwrap();
            let upload = archive.put_base(HistoryId::random(), file, Manifest::default());
            // The mock pauses tokio's clock, so this guard against a hang takes no real time.
            timeout(Duration::from_secs(24 * 3600), upload)
                .await
                .unwrap()
        };

        let started = Instant::now();
        let error = upload_base().await.unwrap_err();
        let waited = started.elapsed();
        assert!(error.is_transient(), "{stall_on} {stall:?}: {error}");
        assert!(error.to_string().contains("in time"), "{error}");
        tokio::time::resume();
        upload_base().await.unwrap();
        waited
    }

    #[test]
    fn stalled_upload_times_out_and_retry_succeeds() {
        const COMPLETE: &str = "?uploadId=";
        // The four requests of an upload: begin, send a part, complete, and write the manifest.
        for stall_on in ["?uploads", "?partNumber=", COMPLETE, "manifest.json"] {
            let [wait_in_silence, wait_with_spaces] =
                [Stall::Silence, Stall::KeepaliveSpaces].map(|stall| {
                    let runtime = tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()
                        .unwrap();
                    runtime.block_on(time_until_upload_fails(stall_on, stall))
                });
            if stall_on == COMPLETE {
                // A store that sends spaces while it completes an upload is still working, so it gets more time.
                assert!(
                    wait_with_spaces > 2 * wait_in_silence,
                    "{wait_with_spaces:?} {wait_in_silence:?}"
                );
            }
        }
    }
}
