//! Limits how often clients send keepalive pings, by the rules of Go's gRPC server. etcd sets the limit with
//! `--grpc-keepalive-min-time`. A client that pings too often gets `too_many_pings` and is disconnected.
//!
//! The HTTP/2 library answers pings without reporting them. So this module inspects the frame headers as they pass, on
//! the connections where the policy applies.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use api::Serves;

use crate::room::ConnectionTracker;

/// The connection preface of an HTTP/2 client.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The number of consecutive early pings that are tolerated.
const MAX_STRIKES: u8 = 2;
/// The minimum ping interval of Go's gRPC server when the flag is 0.
const DEFAULT_MIN_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The minimum ping interval without an active call.
const IDLE_MIN_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

/// The length of a frame header.
const HEAD: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const ENHANCE_YOUR_CALM: u32 = 11;
const TOO_MANY: &[u8] = b"too_many_pings";

/// How often clients may ping.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rule {
    /// The minimum ping interval during a call.
    pub min_interval: Duration,
    /// Whether the policy also applies to TLS connections. In etcd it does not on a port that also serves HTTP, because
    /// Go's web server handles those.
    pub with_tls: bool,
}

impl Rule {
    /// The policy of a client port, from `--grpc-keepalive-min-time`.
    pub fn of(serves: Serves, min_interval: Duration) -> Option<Self> {
        let min_interval = if min_interval.is_zero() {
            DEFAULT_MIN_INTERVAL
        } else {
            min_interval
        };
        (serves != Serves::Http).then_some(Self {
            min_interval,
            with_tls: serves == Serves::Grpc,
        })
    }
}

/// The pings of one connection.
#[derive(Debug)]
pub(crate) struct Pings {
    min_interval: Duration,
    tracker: Arc<ConnectionTracker>,
    received: Frames,
    sent: Frames,
    last: Option<Instant>,
    strikes: u8,
    /// Whether the server sent data or headers since the last ping. The next ping is then always accepted.
    answered: bool,
    /// The client's last stream.
    last_stream: u32,
}

impl Pings {
    /// Tracks a connection from its first byte. `min_interval` applies during a call.
    pub fn new(min_interval: Duration, tracker: Arc<ConnectionTracker>) -> Self {
        Self {
            min_interval,
            tracker,
            received: Frames {
                left: PREFACE.len(),
                ..Frames::default()
            },
            sent: Frames::default(),
            last: None,
            strikes: 0,
            answered: false,
            last_stream: 0,
        }
    }

    /// Inspects bytes from the client.
    pub fn receive(&mut self, bytes: &[u8]) {
        let (mut pings, mut last_stream) = (0, self.last_stream);
        self.received.scan_headers(bytes, |head| match head.kind {
            PING if head.flags & ACK == 0 => pings += 1,
            HEADERS => last_stream = last_stream.max(head.stream),
            _ => {}
        });
        self.last_stream = last_stream;
        for _ in 0..pings {
            self.record_ping(Instant::now());
        }
    }

    /// Inspects bytes to the client.
    pub fn send(&mut self, bytes: &[u8]) {
        let mut answered = false;
        self.sent.scan_headers(bytes, |head| {
            answered |= matches!(head.kind, DATA | HEADERS);
        });
        self.answered |= answered;
    }

    fn record_ping(&mut self, now: Instant) {
        let last = self.last.replace(now);
        if std::mem::take(&mut self.answered) {
            self.strikes = 0;
            return;
        }
        let min_interval = if self.tracker.is_idle() {
            IDLE_MIN_INTERVAL
        } else {
            self.min_interval
        };
        if last.is_some_and(|last| now.duration_since(last) < min_interval) {
            self.strikes = self.strikes.saturating_add(1);
        }
    }

    /// The GOAWAY frame for a client that pinged too often. `None` while another frame is partly sent.
    pub fn goaway(&self) -> Option<Vec<u8>> {
        let between_frames = self.sent.left == 0 && self.sent.filled == 0;
        (self.strikes > MAX_STRIKES && between_frames).then(|| {
            let length = (2 * size_of::<u32>() + TOO_MANY.len()) as u32;
            let mut frame = length.to_be_bytes()[1..].to_vec();
            frame.extend([GOAWAY, 0, 0, 0, 0, 0]);
            frame.extend(self.last_stream.to_be_bytes());
            frame.extend(ENHANCE_YOUR_CALM.to_be_bytes());
            frame.extend(TOO_MANY);
            frame
        })
    }
}

/// Finds frames in a byte stream that is split at arbitrary points.
#[derive(Debug, Default)]
struct Frames {
    head: [u8; HEAD],
    filled: usize,
    /// The remaining bytes of the current frame.
    left: usize,
}

struct Head {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Frames {
    /// Calls `see` for each frame header that ends in `piece`.
    fn scan_headers(&mut self, mut piece: &[u8], mut see: impl FnMut(Head)) {
        while !piece.is_empty() {
            if self.left > 0 {
                let passed = self.left.min(piece.len());
                self.left -= passed;
                piece = &piece[passed..];
                continue;
            }
            let taken = (HEAD - self.filled).min(piece.len());
            self.head[self.filled..self.filled + taken].copy_from_slice(&piece[..taken]);
            self.filled += taken;
            piece = &piece[taken..];
            if self.filled == HEAD {
                let [a, b, c, kind, flags, stream @ ..] = self.head;
                self.left = u32::from_be_bytes([0, a, b, c]) as usize;
                self.filled = 0;
                // The first bit is reserved.
                let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
                see(Head {
                    kind,
                    flags,
                    stream,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_INTERVAL: Duration = Duration::from_secs(5);

    fn frame(kind: u8, flags: u8, stream: u8, length: u8) -> Vec<u8> {
        let mut frame = vec![0, 0, length, kind, flags, 0, 0, 0, stream];
        frame.resize(HEAD + usize::from(length), 7);
        frame
    }

    fn pings() -> Pings {
        Pings::new(MIN_INTERVAL, Arc::default())
    }

    #[test]
    fn frames_are_found_in_any_pieces() {
        let mut bytes = PREFACE.to_vec();
        bytes.extend(frame(4, 0, 0, 0));
        bytes.extend(frame(HEADERS, 4, 3, 200));
        bytes.extend(frame(PING, ACK, 0, 8));
        bytes.extend(frame(PING, 0, 0, 8));
        for step in 1..bytes.len() {
            let mut pings = pings();
            for piece in bytes.chunks(step) {
                pings.receive(piece);
            }
            assert_eq!(pings.last_stream, 3, "{step}");
            assert!(pings.last.is_some() && pings.strikes == 0, "{step}");
        }
    }

    /// Sends pings at these seconds, each after a response or not. Returns whether the client is disconnected.
    fn is_disconnected(idle: bool, times: &[(u64, bool)]) -> bool {
        let mut pings = pings();
        let call = (!idle).then(|| pings.tracker.call());
        let began = Instant::now();
        for (after, answered) in times {
            if *answered {
                pings.send(&frame(DATA, 0, 1, 5));
            }
            pings.record_ping(began + Duration::from_secs(*after));
        }
        drop(call);
        pings.goaway().is_some()
    }

    #[test]
    fn a_client_that_pings_too_often_is_disconnected() {
        let quick = [(0, false), (1, false), (2, false), (3, false)];
        assert!(is_disconnected(false, &quick));
        assert!(!is_disconnected(false, &quick[..3]));
        let slow = [0, 5, 10, 15, 20].map(|after| (after, false));
        assert!(!is_disconnected(false, &slow));
        // Without a call, the much longer idle interval applies.
        assert!(is_disconnected(true, &slow));
        // Responses in between reset the strikes.
        let answered = [0, 1, 2, 3, 4].map(|after| (after, after % 2 == 0));
        assert!(!is_disconnected(true, &answered));
    }

    #[test]
    fn goaway_waits_for_the_end_of_a_frame() {
        let mut pings = pings();
        pings.strikes = MAX_STRIKES + 1;
        let data = frame(DATA, 0, 1, 100);
        pings.send(&data[..50]);
        assert_eq!(pings.goaway(), None);
        pings.send(&data[50..]);
        let mut expected = vec![0, 0, 22, GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11];
        expected.extend(TOO_MANY);
        assert_eq!(pings.goaway(), Some(expected));
    }
}
