//! Failpoints: named places in the server where a test injects a crash, a delay or an error. They are configured like
//! etcd's gofail.
//!
//! Owns: the table of all failpoints, and their configured actions, which gofail calls "terms".
//!
//! Must never know: the code around a failpoint, HTTP, runtimes, the disk. Only the test program `cairn-failpoints`
//! enables failpoints. Without [`enable`], a failpoint is one relaxed load of a flag that is never set, so the
//! production server cannot be affected.
//!
//! Start reading in `points.rs`, the table. `terms.rs` implements gofail's term language.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod points;
mod terms;

use std::{
    fmt, io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

pub use points::*;
use terms::Terms;

/// How long a crash waits for [`PENDING_RESPONSES`] before it kills the process anyway.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether failpoints have any effect. Only the test program `cairn-failpoints` sets it.
static ENABLED: AtomicBool = AtomicBool::new(false);
/// How many requests that set a failpoint are still waiting for their response. A crash waits until there are none.
static PENDING_RESPONSES: AtomicUsize = AtomicUsize::new(0);

/// Why a failpoint operation failed. The messages are gofail's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// There is no failpoint of this name.
    NotFound,
    /// The failpoint is not set, so there is nothing to show or to clear.
    Disabled,
    /// The terms cannot be parsed.
    BadParse,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "failpoint: failpoint does not exist",
            Self::Disabled => "failpoint: failpoint is disabled",
            Self::BadParse => "failpoint: could not parse terms",
        })
    }
}

impl std::error::Error for Error {}

/// A failpoint: a named place in the server where a test can inject a crash, a delay or an error.
pub struct Point {
    name: &'static str,
    /// The configured behavior, in gofail's syntax: `panic`, `2*off->sleep("5s")`. `None` if the failpoint is not set.
    terms: Mutex<Option<Arc<Terms>>>,
}

/// The action of a failpoint, other than killing the process.
enum Effect {
    Nothing,
    Sleep(Duration),
    /// The operation after the failpoint fails or is skipped. The text is the argument of `return("text")`.
    Return(Option<String>),
}

impl Point {
    const fn new(name: &'static str) -> Self {
        Self {
            name,
            terms: Mutex::new(None),
        }
    }

    /// The name of the failpoint.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Crashes or sleeps if the failpoint is configured to.
    #[inline]
    pub fn hit(&self) {
        if ENABLED.load(Ordering::Relaxed) {
            let _ = self.execute();
        }
    }

    /// Like [`Self::hit`], for an operation that can fail. Returns `Ok` unless a test has injected an error.
    ///
    /// # Errors
    /// The terms say `return("text")`. The error has that text.
    #[inline]
    pub fn fail(&self) -> io::Result<()> {
        if ENABLED.load(Ordering::Relaxed)
            && let Some(message) = self.execute()
        {
            return Err(io::Error::other(message));
        }
        Ok(())
    }

    /// Like [`Self::hit`], for a step that can be skipped. Returns whether the terms say `return`.
    #[inline]
    pub fn should_skip(&self) -> bool {
        ENABLED.load(Ordering::Relaxed) && self.execute().is_some()
    }

    /// Like [`Self::hit`], for a task that must not block its thread. Returns how long to sleep, if at all.
    #[inline]
    pub fn pause(&self) -> Option<Duration> {
        if !ENABLED.load(Ordering::Relaxed) {
            return None;
        }
        match self.evaluate()? {
            Effect::Sleep(time) => Some(time),
            Effect::Nothing | Effect::Return(_) => None,
        }
    }

    /// Runs the configured action; a crash happens within `evaluate`. For `return`, returns the injected error's text.
    #[cold]
    fn execute(&self) -> Option<String> {
        match self.evaluate()? {
            Effect::Nothing => None,
            Effect::Sleep(time) => {
                thread::sleep(time);
                None
            }
            Effect::Return(text) => {
                Some(text.unwrap_or_else(|| format!("failpoint {}", self.name)))
            }
        }
    }

    /// Evaluates the terms. Does not return if they kill the process.
    fn evaluate(&self) -> Option<Effect> {
        let terms = self.lock().clone()?;
        Some(terms.eval(self.name))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<Terms>>> {
        self.terms.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Enables failpoints permanently. Only the test program calls this, before anything else runs.
pub fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

fn find(name: &str) -> Result<&'static Point, Error> {
    ALL.iter()
        .find(|point| point.name == name)
        .copied()
        .ok_or(Error::NotFound)
}

/// Sets the terms of a failpoint, such as `panic` or `2*off->sleep("5s")`.
///
/// # Errors
/// The name is unknown, or the terms are invalid.
pub fn set_terms(name: &str, terms: &str) -> Result<(), Error> {
    let point = find(name)?;
    let terms = Terms::parse(terms).ok_or(Error::BadParse)?;
    *point.lock() = Some(Arc::new(terms));
    Ok(())
}

/// Clears the configured actions (gofail's "terms") of a failpoint.
///
/// # Errors
/// The name is unknown, or the failpoint is not set.
pub fn clear_terms(name: &str) -> Result<(), Error> {
    let removed_terms = find(name)?.lock().take();
    removed_terms.map(drop).ok_or(Error::Disabled)
}

/// The configured actions of a failpoint as text, and the total number of their executions.
///
/// # Errors
/// The name is unknown, or the failpoint is not set.
pub fn status(name: &str) -> Result<(String, u64), Error> {
    let terms = find(name)?.lock().clone().ok_or(Error::Disabled)?;
    Ok((terms.text().to_owned(), terms.execution_count()))
}

/// Splits `name=terms;name=terms`, the format of the environment variable and of a request.
///
/// # Errors
/// Returns the first assignment that does not have exactly one `=`.
pub fn split(text: &str) -> Result<Vec<(&str, &str)>, &str> {
    text.split(';')
        .filter(|assignment| !assignment.is_empty())
        .map(|assignment| match assignment.split_once('=') {
            Some((name, terms)) if !terms.contains('=') => Ok((name, terms)),
            _ => Err(assignment),
        })
        .collect()
}

/// A guard that delays crashes, so that the response to the request that set a failpoint arrives.
pub struct CrashDelay(());

impl CrashDelay {
    /// Delays crashes until the guard is dropped.
    pub fn begin() -> Self {
        PENDING_RESPONSES.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for CrashDelay {
    fn drop(&mut self) {
        PENDING_RESPONSES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Kills the process: nothing is flushed, and no destructor runs. It first waits briefly, so that the request that set
/// the failpoint gets its response.
fn kill_process(name: &str, text: Option<&str>) -> ! {
    let started = Instant::now();
    while PENDING_RESPONSES.load(Ordering::SeqCst) > 0 && started.elapsed() < RESPONSE_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
    }
    eprintln!("failpoint panic: {}", text.unwrap_or(name));
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_url_safe() {
        let names: BTreeSet<_> = ALL.iter().map(|point| point.name).collect();
        assert_eq!(names.len(), ALL.len());
        for name in names {
            assert!(
                name.bytes().all(|byte| byte.is_ascii_alphanumeric()),
                "{name}"
            );
        }
    }

    /// This is a single test, because `enable` affects the whole process and cannot be undone.
    #[test]
    fn point_follows_terms_only_when_enabled() {
        let point = &SNAP_DB_DIR_SYNC_ERROR;
        let name = point.name();

        // An unknown name and invalid terms are refused, and the failpoint stays unset.
        assert_eq!(set_terms("nothing", "off"), Err(Error::NotFound));
        assert_eq!(set_terms(name, "nothing"), Err(Error::BadParse));
        assert_eq!(status(name), Err(Error::Disabled));
        assert_eq!(clear_terms(name), Err(Error::Disabled));

        // Before `enable`, terms can be set, but are not executed.
        set_terms(name, r#"1*off->1*return("full")->return"#).unwrap();
        point.fail().unwrap();
        let (_, execution_count) = status(name).unwrap();
        assert_eq!(execution_count, 0, "it did something while disabled");

        // Four hits execute `off` once, `return("full")` once, and the final `return` twice.
        enable();
        point.fail().unwrap();
        assert_eq!(point.fail().unwrap_err().to_string(), "full");
        assert!(point.should_skip() && point.should_skip());
        assert_eq!(
            status(name),
            Ok((r#"1*off->1*return("full")->return"#.to_owned(), 4))
        );

        // `hit` sleeps by itself, while `pause` only returns the duration.
        set_terms(name, "sleep(20)").unwrap();
        let started = Instant::now();
        point.hit();
        assert!(started.elapsed() >= Duration::from_millis(20));
        set_terms(name, r#"sleep("1h")"#).unwrap();
        assert_eq!(point.pause(), Some(Duration::from_secs(3600)));

        clear_terms(name).unwrap();
        assert!(!point.should_skip() && point.pause().is_none());
    }

    #[test]
    fn split_parses_gofail_environment() {
        assert_eq!(
            split("a=panic;;b=2*off;"),
            Ok(vec![("a", "panic"), ("b", "2*off")])
        );
        assert_eq!(split(""), Ok(vec![]));
        assert_eq!(split("a=b;c"), Err("c"));
        assert_eq!(split("a=b=c"), Err("a=b=c"));
    }
}
