//! The deadline of a call to a store. The library has none: without one, a connection that dies or a volume that hangs
//! stops the backup for good, and no error is reported.

use std::time::Duration;

use tokio::time::timeout;

use crate::error::Error;

/// How long a store may take for one small object, one part, one piece of a download, or one page of a listing.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for a call for at most `limit`. `action` completes the error's "could not …".
pub(crate) async fn within<T>(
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
        time::{Instant, pause, resume, sleep},
    };

    use super::*;
    use crate::{Archive, HistoryId, Manifest, Variables};

    /// What a store does after it has begun a response.
    #[derive(Clone, Copy, Debug)]
    enum Stall {
        Silence,
        Spaces,
    }

    /// Answers one request as S3 does. The first request whose request line contains `stall_on` stalls instead.
    async fn serve(
        stream: TcpStream,
        stall_on: &mut Option<&str>,
        stall: Stall,
    ) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let mut lines = head.lines();
        let request_line = lines.next().unwrap_or_default();
        let length = lines.find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;

        if stall_on
            .take_if(|text| request_line.contains(*text))
            .is_none()
        {
            let body = "<R><UploadId>1</UploadId><ETag>e</ETag></R>";
            let head = "HTTP/1.1 200 OK\r\nconnection: close\r\netag: e\r\n\r\n";
            return stream.write_all(format!("{head}{body}").as_bytes()).await;
        }
        // The body of a response to a PUT is read only for an error.
        let status = if request_line.starts_with("PUT") {
            400
        } else {
            200
        };
        let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n ");
        stream.write_all(head.as_bytes()).await?;
        tokio::spawn(async move {
            pause();
            loop {
                sleep(Duration::from_secs(10)).await;
                if matches!(stall, Stall::Spaces) && stream.write_all(b" ").await.is_err() {
                    return;
                }
            }
        });
        Ok(())
    }

    /// Uploads a base to a store that stalls once, and returns how long the paused clock ran until the error.
    async fn upload(stall_on: &'static str, stall: Stall) -> Duration {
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
        let archive = Archive::open(&location, &variables, true).await.unwrap();
        let put = async || {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(b"database").unwrap();
            file.rewind().unwrap();
            let base = archive.put_base(HistoryId::random(), file, Manifest::default());
            timeout(Duration::from_secs(24 * 3600), base).await.unwrap()
        };

        let started = Instant::now();
        let error = put().await.unwrap_err();
        let waited = started.elapsed();
        assert!(error.is_transient(), "{stall_on} {stall:?}: {error}");
        assert!(error.to_string().contains("in time"), "{error}");
        resume();
        put().await.unwrap();
        waited
    }

    #[test]
    fn stalled_upload_times_out_and_retry_succeeds() {
        const COMPLETE: &str = "?uploadId=";
        for stall_on in ["?uploads", "?partNumber=", COMPLETE, "manifest.json"] {
            let [silence, spaces] = [Stall::Silence, Stall::Spaces].map(|stall| {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                runtime.block_on(upload(stall_on, stall))
            });
            if stall_on == COMPLETE {
                // A store that sends spaces is still at work.
                assert!(spaces > 2 * silence, "{spaces:?} {silence:?}");
            }
        }
    }
}
