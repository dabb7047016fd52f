//! Pings in both directions: the server's keepalive, and how often a client may ping.

use std::time::{Duration, Instant};

use crate::{ErrorCode, ProtocolError, Settings};

/// How long an acknowledgement may wait for other output. gRPC clients ping after nearly every response, to measure the
/// bandwidth. A write for each acknowledgement would cost as much as a small call.
pub(super) const ACK_DELAY: Duration = Duration::from_millis(5);
/// The number of consecutive early pings that are tolerated, as in Go's gRPC server.
const MAX_STRIKES: u8 = 2;
/// The minimum ping interval without an open stream, likewise.
const IDLE_MIN_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

#[derive(Debug)]
pub(super) struct Pings {
    last_input: Instant,
    /// When a keepalive ping was sent, if there has been no input since.
    keepalive_sent_at: Option<Instant>,
    /// The payload of the client's last ping until it is acknowledged, and the deadline for that.
    unacknowledged: Option<([u8; 8], Instant)>,
    last_ping: Option<Instant>,
    strikes: u8,
    /// Whether the server sent data or headers since the last ping. The next ping is then always accepted.
    has_responded: bool,
}

impl Pings {
    pub fn new(now: Instant) -> Self {
        Self {
            last_input: now,
            keepalive_sent_at: None,
            unacknowledged: None,
            last_ping: None,
            strikes: 0,
            has_responded: false,
        }
    }

    pub fn record_input(&mut self, now: Instant) {
        self.last_input = now;
        self.keepalive_sent_at = None;
    }

    pub fn record_response(&mut self) {
        self.has_responded = true;
    }

    /// Records a ping of the client. The previous one must be acknowledged.
    ///
    /// # Errors
    /// The client pings too often.
    pub fn record_ping(
        &mut self,
        payload: [u8; 8],
        min_interval: Option<Duration>,
        is_idle: bool,
    ) -> Result<(), ProtocolError> {
        let now = self.last_input;
        self.unacknowledged = Some((payload, now + ACK_DELAY));
        let last = self.last_ping.replace(now);
        if std::mem::take(&mut self.has_responded) {
            self.strikes = 0;
        } else if let (Some(last), Some(min_interval)) = (last, min_interval) {
            let min_interval = if is_idle {
                IDLE_MIN_INTERVAL
            } else {
                min_interval
            };
            self.strikes += u8::from(now.duration_since(last) < min_interval);
        }
        if self.strikes > MAX_STRIKES {
            // Clients match on this text, and double their interval.
            return Err(ErrorCode::EnhanceYourCalm.because("too_many_pings"));
        }
        Ok(())
    }

    pub fn take_unacknowledged(&mut self) -> Option<[u8; 8]> {
        self.unacknowledged.take().map(|(payload, _)| payload)
    }

    pub fn is_acknowledgement_due(&self, now: Instant) -> bool {
        self.unacknowledged.is_some_and(|(_, due)| due <= now)
    }

    /// Returns whether a keepalive ping must be sent now.
    ///
    /// # Errors
    /// The previous one got no response in time.
    pub fn check_keepalive(
        &mut self,
        settings: &Settings,
        now: Instant,
    ) -> Result<bool, ProtocolError> {
        let deadline = self.keepalive_deadline(settings);
        if deadline.is_none_or(|deadline| now < deadline) {
            return Ok(false);
        }
        match self.keepalive_sent_at.replace(now) {
            None => Ok(true),
            Some(_) => Err(ErrorCode::NoError.because("keepalive timeout")),
        }
    }

    pub fn deadline(&self, settings: &Settings) -> Option<Instant> {
        let acknowledgement = self.unacknowledged.map(|(_, due)| due);
        let keepalive = self.keepalive_deadline(settings);
        acknowledgement.into_iter().chain(keepalive).min()
    }

    fn keepalive_deadline(&self, settings: &Settings) -> Option<Instant> {
        match self.keepalive_sent_at {
            Some(keepalive_sent_at) => keepalive_sent_at.checked_add(settings.keepalive_timeout),
            None => self.last_input.checked_add(settings.keepalive_interval),
        }
    }
}
