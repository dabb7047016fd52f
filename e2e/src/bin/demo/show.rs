//! The demo's output: a numbered title for each step, and below it lines of progress with the seconds since the step
//! began.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Instant,
};

/// A step in progress.
pub struct Step {
    began: Instant,
}

impl Step {
    /// Prints the title of a step.
    pub fn begin(title: &str) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(1);
        println!("{}. {title}", NUMBER.fetch_add(1, Ordering::Relaxed));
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

    /// Prints a text of several lines, indented and without times.
    pub fn quote(&self, text: &str) {
        for line in text.trim_end().lines() {
            println!("           {line}");
        }
    }

    /// Ends the step, and prints its result.
    pub fn end(self, result: &str) {
        self.report(result);
        println!();
    }
}
