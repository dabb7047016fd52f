//! The types of Kubernetes events.

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventType {
    /// Normal operation.
    Normal,
    /// May need attention.
    Warning,
}
