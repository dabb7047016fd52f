//! How often clients may ask whether the connection lives, by the rules of Go's gRPC server, which
//! etcd sets with `--grpc-keepalive-min-time`: who asks too often is told `too_many_pings` and left.
//!
//! The HTTP/2 library answers pings and says nothing of them, so the frames are looked at here as
//! they pass: only their heads, and only where the rule holds.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use api::Serves;

use crate::room::Line;

/// What an HTTP/2 client begins with.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Pings that come too soon, one after the other, and are let pass.
const STRIKES: u8 = 2;
/// The least time between two pings that Go's gRPC server has when the flag is 0.
const DEFAULT_TIME: Duration = Duration::from_secs(5 * 60);
/// The least time between two pings while there is no call.
const IDLE_TIME: Duration = Duration::from_secs(2 * 60 * 60);

/// The length of a frame's head.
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
    /// The least time between two pings while there is a call.
    pub least: Duration,
    /// Whether it holds for connections with TLS too. In etcd not where HTTP shares the port: then
    /// Go's web server has the connection.
    pub with_tls: bool,
}

impl Rule {
    /// The rule of a client port by `--grpc-keepalive-min-time`.
    pub fn of(serves: Serves, least: Duration) -> Option<Self> {
        let least = if least.is_zero() { DEFAULT_TIME } else { least };
        (serves != Serves::Http).then_some(Self {
            least,
            with_tls: serves == Serves::Grpc,
        })
    }
}

/// The pings of one connection.
#[derive(Debug)]
pub(crate) struct Pings {
    least: Duration,
    line: Arc<Line>,
    received: Frames,
    sent: Frames,
    last: Option<Instant>,
    strikes: u8,
    /// Whether something was sent for a call since the last ping: then the next one is let pass.
    answered: bool,
    /// The client's last stream.
    last_stream: u32,
}

impl Pings {
    /// Rules for a connection whose first byte is yet to be seen; `least` is the time between two
    /// pings while there is a call.
    pub fn new(least: Duration, line: Arc<Line>) -> Self {
        Self {
            least,
            line,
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

    /// Sees what the client sent.
    pub fn receive(&mut self, bytes: &[u8]) {
        let (mut pings, mut last_stream) = (0, self.last_stream);
        self.received.pass(bytes, |head| match head.kind {
            PING if head.flags & ACK == 0 => pings += 1,
            HEADERS => last_stream = last_stream.max(head.stream),
            _ => {}
        });
        self.last_stream = last_stream;
        for _ in 0..pings {
            self.pinged(Instant::now());
        }
    }

    /// Sees what the server sends.
    pub fn send(&mut self, bytes: &[u8]) {
        let mut answered = false;
        self.sent.pass(bytes, |head| {
            answered |= matches!(head.kind, DATA | HEADERS);
        });
        self.answered |= answered;
    }

    fn pinged(&mut self, now: Instant) {
        let last = self.last.replace(now);
        if std::mem::take(&mut self.answered) {
            self.strikes = 0;
            return;
        }
        let least = if self.line.is_idle() {
            IDLE_TIME
        } else {
            self.least
        };
        if last.is_some_and(|last| now.duration_since(last) < least) {
            self.strikes = self.strikes.saturating_add(1);
        }
    }

    /// The last frame for a client that asked too often, once one can be sent.
    pub fn farewell(&self) -> Option<Vec<u8>> {
        let between_frames = self.sent.left == 0 && self.sent.filled == 0;
        (self.strikes > STRIKES && between_frames).then(|| {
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

/// Finds frames in bytes that come in any pieces.
#[derive(Debug, Default)]
struct Frames {
    head: [u8; HEAD],
    filled: usize,
    /// What is left of the frame under way.
    left: usize,
}

struct Head {
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Frames {
    /// Shows the heads that end in a piece.
    fn pass(&mut self, mut piece: &[u8], mut see: impl FnMut(Head)) {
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
                // The first bit means nothing.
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

    const LEAST: Duration = Duration::from_secs(5);

    fn frame(kind: u8, flags: u8, stream: u8, length: u8) -> Vec<u8> {
        let mut frame = vec![0, 0, length, kind, flags, 0, 0, 0, stream];
        frame.resize(HEAD + usize::from(length), 7);
        frame
    }

    fn pings() -> Pings {
        Pings::new(LEAST, Arc::default())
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

    /// Pings after these seconds, each behind an answer or not; returns whether the last is one too many.
    fn is_left(idle: bool, times: &[(u64, bool)]) -> bool {
        let mut pings = pings();
        let call = (!idle).then(|| pings.line.call());
        let began = Instant::now();
        for (after, answered) in times {
            if *answered {
                pings.send(&frame(DATA, 0, 1, 5));
            }
            pings.pinged(began + Duration::from_secs(*after));
        }
        drop(call);
        pings.farewell().is_some()
    }

    #[test]
    fn who_pings_too_often_is_left() {
        let quick = [(0, false), (1, false), (2, false), (3, false)];
        assert!(is_left(false, &quick));
        assert!(!is_left(false, &quick[..3]));
        let slow = [0, 5, 10, 15, 20].map(|after| (after, false));
        assert!(!is_left(false, &slow));
        // Without a call there is nothing to ask for.
        assert!(is_left(true, &slow));
        // Who is answered in between may ask.
        let answered = [0, 1, 2, 3, 4].map(|after| (after, after % 2 == 0));
        assert!(!is_left(true, &answered));
    }

    #[test]
    fn the_last_word_waits_for_the_end_of_a_frame() {
        let mut pings = pings();
        pings.strikes = STRIKES + 1;
        let data = frame(DATA, 0, 1, 100);
        pings.send(&data[..50]);
        assert_eq!(pings.farewell(), None);
        pings.send(&data[50..]);
        let mut expected = vec![0, 0, 22, GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11];
        expected.extend(TOO_MANY);
        assert_eq!(pings.farewell(), Some(expected));
    }
}
