//! The output to a file.

use std::{
    io::{self, Write},
    thread::sleep,
};

use crate::queue::{Queue, RETRY_DELAY};

/// Writes the queue's lines for as long as the process runs.
pub(crate) fn run(queue: &Queue, mut file: impl Write) {
    loop {
        sleep(futures::executor::block_on(queue.wait()));
        let chunk = queue.take();
        let mut rest = &chunk[..];
        // A write to a full disk continues where it stopped, so no line is torn or repeated.
        while let Err(error) = write_rest(&mut file, &mut rest) {
            queue.report_failure(&error);
            sleep(RETRY_DELAY);
        }
        queue.finish(&chunk, 0);
    }
}

fn write_rest(file: &mut impl Write, rest: &mut &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        match file.write(rest)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => *rest = &rest[written..],
        }
    }
    file.flush()
}
