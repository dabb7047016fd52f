//! Pings in both directions: the server's keepalive, and how often a client may ping.

use std::time::{Duration, Instant};

use crate::{ErrorCode, ProtocolError, Settings};

/// How long an acknowledgement may wait. gRPC clients ping to measure the bandwidth, with the first response after each
/// acknowledgement. Each ping wakes the connection's task, which costs nearly as much as a small call.
pub(super) const ACK_DELAY: Duration = Duration::from_millis(50);
/// After this many bytes of responses an acknowledgement does not wait, because the client may be about to enlarge its
/// window. It does so when two thirds of the window, which begins at 64 KiB, arrive during one ping.
pub(super) const BYTES_PER_ACK: usize = 32 << 10;
/// The number of consecutive early pings that are tolerated, as in Go's gRPC server.
const MAX_EARLY_PINGS: u8 = 2;
/// The minimum ping interval while no stream is open, as in Go's gRPC server.
const IDLE_MIN_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);

#[derive(Debug)]
pub(super) struct Pings {
    pub last_input: Instant,
    /// When a keepalive ping was sent, if there has been no input since.
    keepalive_sent_at: Option<Instant>,
    /// The payload of the client's last ping until it is acknowledged, and the deadline for that.
    delayed_ack: Option<([u8; 8], Instant)>,
    /// The bytes of responses that were sent since the last acknowledgement.
    bytes_since_ack: usize,
    last_ping: Option<Instant>,
    /// The number of pings that came too early since the server last sent a response.
    early_pings: u8,
    /// Whether the server sent data or headers since the last ping. The next ping is then always accepted.
    has_sent_response: bool,
}

impl Pings {
    pub fn new(now: Instant) -> Self {
        Self {
            last_input: now,
            keepalive_sent_at: None,
            delayed_ack: None,
            bytes_since_ack: 0,
            last_ping: None,
            early_pings: 0,
            has_sent_response: false,
        }
    }

    pub fn record_input(&mut self, now: Instant) {
        self.last_input = now;
        self.keepalive_sent_at = None;
    }

    pub fn record_response_frame_sent(&mut self, bytes: usize) {
        self.bytes_since_ack = self.bytes_since_ack.saturating_add(bytes);
        self.has_sent_response = true;
    }

    /// Records a ping from the client. This replaces any delayed acknowledgement, so send that one first.
    ///
    /// # Errors
    /// The client pings too often.
    pub fn record_ping(
        &mut self,
        payload: [u8; 8],
        min_interval: Option<Duration>,
        is_idle: bool,
    ) -> Result<(), ProtocolError> {
        // The ping is part of the input that was recorded last.
        let now = self.last_input;
        self.delayed_ack = Some((payload, now + ACK_DELAY));
        let previous_ping = self.last_ping.replace(now);
        // As in Go's gRPC server, a response since the previous ping resets the count of early pings.
        if std::mem::take(&mut self.has_sent_response) {
            self.early_pings = 0;
        } else if let (Some(previous_ping), Some(min_interval)) = (previous_ping, min_interval) {
            let min_interval = if is_idle {
                IDLE_MIN_INTERVAL
            } else {
                min_interval
            };
            if now.duration_since(previous_ping) < min_interval {
                self.early_pings += 1;
            }
        }
        if self.early_pings > MAX_EARLY_PINGS {
            // gRPC clients recognize this exact text and then double their ping interval.
            return Err(ErrorCode::EnhanceYourCalm.because("too_many_pings"));
        }
        Ok(())
    }

    pub fn take_unacknowledged(&mut self) -> Option<[u8; 8]> {
        let (payload, _) = self.delayed_ack.take()?;
        self.bytes_since_ack = 0;
        Some(payload)
    }

    pub fn may_delay_acknowledgement(&self) -> bool {
        self.bytes_since_ack < BYTES_PER_ACK
    }

    pub fn is_acknowledgement_due(&self, now: Instant) -> bool {
        self.delayed_ack.is_some_and(|(_, due)| due <= now)
    }

    /// Returns whether a keepalive ping must be sent now.
    ///
    /// # Errors
    /// The previous keepalive ping got no response in time.
    pub fn check_keepalive(
        &mut self,
        settings: &Settings,
        now: Instant,
    ) -> Result<bool, ProtocolError> {
        let deadline = self.keepalive_deadline(settings);
        if deadline.is_none_or(|deadline| now < deadline) {
            return Ok(false);
        }
        let was_ping_in_flight = self.keepalive_sent_at.replace(now).is_some();
        if was_ping_in_flight {
            // Silence violates no rule of the protocol, so the GOAWAY carries NO_ERROR.
            return Err(ErrorCode::NoError.because("keepalive timeout"));
        }
        Ok(true)
    }

    /// The earlier of the deadlines for acknowledging the client's ping and for the keepalive.
    pub fn deadline(&self, settings: &Settings) -> Option<Instant> {
        let acknowledgement = self.delayed_ack.map(|(_, due)| due);
        let keepalive = self.keepalive_deadline(settings);
        acknowledgement.into_iter().chain(keepalive).min()
    }

    /// When the keepalive ping in flight times out, or else when the next one is due. `None` if that time overflows.
    fn keepalive_deadline(&self, settings: &Settings) -> Option<Instant> {
        match self.keepalive_sent_at {
            Some(keepalive_sent_at) => keepalive_sent_at.checked_add(settings.keepalive_timeout),
            None => self.last_input.checked_add(settings.keepalive_interval),
        }
    }
}
