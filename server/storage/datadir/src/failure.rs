//! Classifies why a member cannot start or continue. The fault decides what happens next: damaged data is reported to
//! the Kubernetes operator, and a full disk to the administrator.

use std::{error::Error, io};

use engine::OpenError;
use mvcc::{EngineError, Fault};
use process::format_error;
use state::CopyError;

/// Why a member exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The message for users.
    pub why: String,
    /// What is at fault.
    pub fault: Fault,
}

impl Failure {
    /// Converts an error whose message already includes its causes.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        Self {
            why: error.to_string(),
            fault: first_fault(anyhow::Chain::new(error)),
        }
    }
}

impl From<&anyhow::Error> for Failure {
    /// Includes all context that was added to the error.
    fn from(error: &anyhow::Error) -> Self {
        let fault = if error.is::<Damaged>() {
            Fault::Data
        } else {
            first_fault(error.chain())
        };
        Self {
            why: format_error(error),
            fault,
        }
    }
}

/// Says which data of a member is damaged or missing, and what to do.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Damaged(pub String);

/// The first specific fault in a chain of errors, or [`Fault::Other`] if there is none.
fn first_fault<'a>(errors: impl Iterator<Item = &'a (dyn Error + 'static)>) -> Fault {
    let mut faults = errors.map(fault_of);
    let first = faults.find(|fault| *fault != Fault::Other);
    first.unwrap_or(Fault::Other)
}

/// Classifies one error, without its causes.
///
/// Two cases do not count as damaged data. When this member's data diverges from another's, it is unknown which one is
/// wrong. And an intact but invalid row is more likely a bug than a disk fault, so the other members have it too.
fn fault_of(error: &(dyn Error + 'static)) -> Fault {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return match error.get_ref() {
            // An error chain skips the error that an `io::Error` wraps, so classify that one here.
            Some(inner) => fault_of(inner),
            None => engine::fault_of(error),
        };
    }
    let wal_error = error.downcast_ref::<wal::Error>();
    let raft_error = error.downcast_ref::<consensus::Error>();
    let is_damage = error.is::<Damaged>()
        || wal_error.is_some_and(wal::Error::is_damage)
        || matches!(raft_error, Some(consensus::Error::LogLost { .. }));
    match (error.downcast_ref::<OpenError>(), find_engine_error(error)) {
        _ if is_damage => Fault::Data,
        (Some(OpenError::Damaged { .. }), _) => Fault::Data,
        (Some(OpenError::Io { cause, .. }), _) => fault_of(cause),
        (_, Some(error)) => error.fault,
        _ => Fault::Other,
    }
}

/// The engine error inside this error, if any.
fn find_engine_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a EngineError> {
    let from_store_error = |error: &'a mvcc::Error| match error {
        mvcc::Error::Engine(error) => Some(error),
        _ => None,
    };
    if let Some(OpenError::Engine(error)) = error.downcast_ref() {
        return Some(error);
    }
    if let Some(state::Fatal::Engine(error)) = error.downcast_ref() {
        return Some(error);
    }
    if let Some(CopyError::<bolt::Error>::Store(error)) = error.downcast_ref() {
        return from_store_error(error);
    }
    // Last, try an `mvcc::Error` that wraps an engine error, and then the engine error itself.
    let in_store_error = error.downcast_ref().and_then(from_store_error);
    in_store_error.or_else(|| error.downcast_ref())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rustix::io::Errno;

    use super::*;

    fn engine_error(fault: Fault) -> EngineError {
        EngineError {
            fault,
            ..EngineError::new("read a row", "it is bad")
        }
    }

    #[test]
    fn formatted_error_repeats_no_cause() {
        let missing = wal::Error::Io {
            action: "open",
            path: PathBuf::from("/log"),
            source: io::ErrorKind::NotFound.into(),
        };
        let error = anyhow::Error::from(missing).context("could not start");
        assert_eq!(
            format_error(&error),
            "could not start: wal: cannot open /log: entity not found"
        );
        let error = anyhow::Error::from(OpenError::Engine(engine_error(Fault::Data)));
        assert_eq!(
            format_error(&error.context("could not open the engine")),
            "could not open the engine: engine: could not read a row: it is bad"
        );
    }

    #[test]
    fn data_fault_is_found_through_wrappers() {
        let copied = CopyError::<bolt::Error>::Store(engine_error(Fault::Data).into());
        for error in [
            anyhow::Error::new(engine_error(Fault::Data)),
            mvcc::Error::from(engine_error(Fault::Data)).into(),
            state::Fatal::from(engine_error(Fault::Data)).into(),
            OpenError::Engine(engine_error(Fault::Data)).into(),
            io::Error::other(copied).into(),
            wal::Error::Gap {
                path: PathBuf::new(),
                problem: String::new(),
            }
            .into(),
            Damaged("the log is short".to_owned()).into(),
            anyhow::anyhow!("a page is bad").context(Damaged("the file is damaged".to_owned())),
        ] {
            assert_eq!(Failure::from(&error).fault, Fault::Data, "{error:#}");
            let error = error.context("could not start");
            assert_eq!(Failure::from(&error).fault, Fault::Data, "{error:#}");
        }
        // An invalid row is not classified as damaged data.
        let other = state::Fatal::Store("a row makes no sense".to_owned());
        assert_eq!(Failure::of(&other).fault, Fault::Other);
    }

    #[test]
    fn errno_distinguishes_full_from_failed_disk() {
        for (errno, expected) in [
            (Errno::NOSPC, Fault::FullDisk),
            (Errno::IO, Fault::FailedDisk),
            (Errno::ACCESS, Fault::Other),
        ] {
            let error = anyhow::Error::new(io::Error::from(errno)).context("could not write x");
            assert_eq!(Failure::from(&error).fault, expected);
        }
        let log_error = wal::Error::Io {
            action: "write",
            path: PathBuf::new(),
            source: Errno::NOSPC.into(),
        };
        assert_eq!(Failure::of(&log_error).fault, Fault::FullDisk);
    }
}
