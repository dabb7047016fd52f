//! Flow control of what a client sends.

use crate::{
    Output,
    frame::{flag, kind},
};

/// A receive window. Each of its bytes is available to the client, held by the application, or released and not yet
/// announced.
#[derive(Debug)]
pub(super) struct ReceiveWindow {
    available: usize,
    held_by_application: usize,
    released: usize,
}

impl ReceiveWindow {
    pub fn new(size: u32) -> Self {
        Self {
            available: size as usize,
            held_by_application: 0,
            released: 0,
        }
    }

    /// Accounts for received bytes. Returns whether the client was allowed to send them.
    pub fn admit(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.available;
        if fits {
            self.available -= bytes;
            self.held_by_application += bytes;
        }
        fits
    }

    /// Releases up to `bytes` held bytes, and returns their number.
    pub fn release(&mut self, bytes: usize) -> usize {
        let bytes = bytes.min(self.held_by_application);
        self.held_by_application -= bytes;
        self.released += bytes;
        bytes
    }

    /// Sends a WINDOW_UPDATE if it would at least double the client's window. Updates are thus rare. Any released byte
    /// doubles an empty window, so the client is never blocked while there are released bytes.
    pub fn send_update_if_due(&mut self, stream: u32, output: &mut Output) {
        if self.released > 0 && self.released >= self.available {
            let increment = std::mem::take(&mut self.released);
            self.available += increment;
            let increment = (increment as u32).to_be_bytes();
            output.push_frame(kind::WINDOW_UPDATE, flag::NONE, stream, &increment);
        }
    }
}
