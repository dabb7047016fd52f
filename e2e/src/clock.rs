//! Jumps of the wall clock, injected with libfaketime. Go programs, and so etcd, do not notice them.

use std::path::{Path, PathBuf};

use crate::replace;

/// A fake wall clock for the processes that run with [`Clock::environment`]. It holds the path of the offset's file.
pub struct Clock(PathBuf);

impl Clock {
    /// A clock that shows the real time. Its offset is kept in `file`.
    pub fn new(file: PathBuf) -> Self {
        let clock = Self(file);
        clock.set("+0");
        clock
    }

    /// Sets the offset from the real time, such as `+365d`.
    pub fn set(&self, offset: &str) {
        replace(&self.0, offset.as_bytes());
    }

    /// The variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let architecture = std::env::consts::ARCH;
        let libfaketime = format!("/usr/lib/{architecture}-linux-gnu/faketime/libfaketimeMT.so.1");
        assert!(Path::new(&libfaketime).exists(), "run `make deps`");
        vec![
            ("LD_PRELOAD", libfaketime),
            ("FAKETIME_TIMESTAMP_FILE", self.0.display().to_string()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ]
    }
}
