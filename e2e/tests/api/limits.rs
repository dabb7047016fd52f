//! Limits and rejections, compared with real etcd: both servers run one scenario, and the transcripts must be equal.
//! `members.rs` covers membership changes and a member without a leader, `watches.rs` watch responses other than
//! events, and `slow.rs` tasks that run only every five minutes.

mod members;
mod slow;
mod watches;

use std::time::Duration;

use e2e::{
    Kind, Server,
    client::{LIMIT, channel},
};
use proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, metadata::MetadataValue};

/// A stream that is silent for this long has nothing to send.
const SILENCE_TIME: Duration = Duration::from_millis(700);

/// Runs a scenario on both servers, asserts that the transcripts are equal, and returns the transcript.
async fn compare_servers(
    flags: &[&str],
    scenario: impl AsyncFn(&Server) -> Vec<String>,
) -> Vec<String> {
    let mut transcripts = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), flags);
        transcripts.push(scenario(&server).await);
    }
    let etcd = transcripts.remove(0);
    let cairn = transcripts.remove(0);
    assert_eq!(cairn, etcd, "cairn left, etcd right");
    etcd
}

/// Returns a transcript line: the result of `describe` for a response, or the code and message of an error.
fn summarize<T>(
    response: Result<Response<T>, Status>,
    describe: impl FnOnce(T) -> String,
) -> String {
    match response {
        Ok(response) => describe(response.into_inner()),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// A request with one more header.
fn with_header<T>(message: T, key: &'static str, value: &[u8]) -> Request<T> {
    let mut request = Request::new(message);
    let value = MetadataValue::try_from(value).unwrap();
    request.metadata_mut().insert(key, value);
    request
}

/// The client's end of a watch stream.
struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Opens a stream with its first watcher: etcd sends nothing before the first request.
    async fn open(server: &Server, first_watcher: WatchCreateRequest) -> Self {
        Self::open_with_headers(server, first_watcher, Request::new)
            .await
            .unwrap()
    }

    /// Like `open`, but `wrap` builds the gRPC request, so that it can add headers.
    async fn open_with_headers(
        server: &Server,
        first_watcher: WatchCreateRequest,
        wrap: impl FnOnce(ReceiverStream<WatchRequest>) -> Request<ReceiverStream<WatchRequest>>,
    ) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(10);
        let mut client =
            WatchClient::new(channel(server.url())).max_decoding_message_size(usize::MAX);
        let request_union = Some(RequestUnion::CreateRequest(first_watcher));
        requests.send(WatchRequest { request_union }).await.unwrap();
        let opening = client.watch(wrap(ReceiverStream::new(receiver)));
        let responses = timeout(LIMIT, opening).await.unwrap()?.into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    async fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        let sending = self.requests.send(WatchRequest { request_union });
        sending.await.unwrap();
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let next = timeout(LIMIT, self.responses.message()).await;
        next.expect("timed out waiting for a watch response")
            .map(|next| next.expect("the stream ended"))
    }

    /// A summary of the next response.
    async fn next_summary(&mut self) -> String {
        describe_response(&self.next().await.unwrap())
    }

    /// Returns the transcript line "nothing" if no response arrives within `SILENCE_TIME`.
    async fn observe_silence(&mut self) -> String {
        match timeout(SILENCE_TIME, self.responses.message()).await {
            Ok(next) => format!("no silence: {next:?}"),
            Err(_) => "nothing".to_owned(),
        }
    }
}

/// Describes a response as `<watch ID>@<revision>`, followed by its flags, event keys and cancel reason.
fn describe_response(response: &WatchResponse) -> String {
    let revision = response.header.as_ref().unwrap().revision;
    let mut text = format!("{}@{revision}", response.watch_id);
    for (is_set, word) in [
        (response.created, " created"),
        (response.canceled, " canceled"),
        (response.fragment, " more follows"),
    ] {
        text += if is_set { word } else { "" };
    }
    if response.compact_revision != 0 {
        text += &format!(" compacted at {}", response.compact_revision);
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        text += &format!(" {}", String::from_utf8_lossy(&kv.key));
    }
    if !response.cancel_reason.is_empty() {
        text += &format!(": {}", response.cancel_reason);
    }
    text
}
