//! The output to a file.

use std::{
    io::{self, Write},
    thread::sleep,
};

use crate::queue::{Queue, RETRY_DELAY};

/// Writes the queue's lines for as long as the process runs.
pub(crate) fn run(queue: &Queue, mut file: impl Write) {
    loop {
        let batch_delay = futures::executor::block_on(queue.wait_for_lines());
        sleep(batch_delay);
        let chunk = queue.take();
        let mut unwritten = &chunk[..];
        // A write to a full disk continues where it stopped, so no line is torn or repeated.
        while let Err(error) = write_unwritten(&mut file, &mut unwritten) {
            queue.report_failure(&error);
            sleep(RETRY_DELAY);
        }
        let lost_records = 0;
        queue.finish(&chunk, lost_records);
    }
}

/// Writes and flushes `unwritten`, advancing it past each written byte so that a retry can continue.
fn write_unwritten(file: &mut impl Write, unwritten: &mut &[u8]) -> io::Result<()> {
    while !unwritten.is_empty() {
        match file.write(unwritten)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => *unwritten = &unwritten[written..],
        }
    }
    file.flush()
}
