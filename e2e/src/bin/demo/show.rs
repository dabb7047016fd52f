//! What the demo looks like: a numbered line for each step, below it what happens, each with the
//! seconds since the step began.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Instant,
};

/// Minutes of all steps in a first run on two cores.
const FIRST_RUN_MINUTES: u32 = 17;

/// A step in progress.
pub struct Step {
    began: Instant,
}

impl Step {
    /// Announces a step that takes so many minutes in a first run on two cores.
    pub fn begin(title: &str, minutes: u32) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(1);
        static MINUTES_DONE: AtomicU32 = AtomicU32::new(0);
        let remaining =
            FIRST_RUN_MINUTES.saturating_sub(MINUTES_DONE.fetch_add(minutes, Ordering::Relaxed));
        println!(
            "{}. {title} (in a first run: about {minutes} of the remaining {remaining} min)",
            NUMBER.fetch_add(1, Ordering::Relaxed)
        );
        Self {
            began: Instant::now(),
        }
    }

    /// Prints one line of progress.
    pub fn report(&self, line: &str) {
        println!(
            "   {:>4} s  {}",
            self.began.elapsed().as_secs(),
            line.trim_end()
        );
    }

    /// Shows a command and what it printed.
    pub fn show_command(&self, command: &str, output: &str) {
        self.report(&format!("$ {command}"));
        self.quote(output);
    }

    /// Shows a text as it is.
    pub fn quote(&self, text: &str) {
        for line in text.trim_end().lines() {
            println!("           {line}");
        }
    }

    /// Prints the result.
    pub fn end(self, result: &str) {
        self.report(result);
        println!();
    }
}
