//! Why an archive cannot be read or written.

use std::error::Error as StdError;

use crate::seal::DecryptionError;

/// Why an archive cannot be read or written. Each text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location cannot hold an archive, or its settings are incomplete.
    #[error("{0}")]
    Place(String),
    /// The store refused a request, or did not answer.
    #[error("could not {what}: {reason}")]
    Store {
        /// What was to be done, with the object's path.
        what: String,
        /// The reason, as the store gave it.
        reason: String,
        /// Whether the object does not exist.
        missing: bool,
    },
    /// An object does not hold what was written to it.
    #[error(
        "{path} is damaged: {problem}. Copy it back from another copy of the archive, if there is one"
    )]
    Damaged {
        /// The object.
        path: String,
        /// What does not fit.
        problem: String,
    },
    /// A file of this machine could not be read or written.
    #[error("{0}")]
    File(#[from] std::io::Error),
    /// An object is encrypted, and there is no key.
    #[error("{0} is encrypted: give the key that it was written with, by --encryption-key-file")]
    Sealed(String),
    /// An object was encrypted with another key, or changed since.
    #[error(
        "{0} cannot be decrypted with this key: give the key that it was written with. If the key is correct, the object is damaged"
    )]
    WrongKey(String),
    /// The archive was written by a newer version.
    #[error(
        "the archive has the format {0}, which this version does not know: use the version of cairn that wrote it"
    )]
    Newer(String),
}

impl Error {
    /// An error of the store, with the reasons below it.
    pub(crate) fn store(what: String, error: &object_store::Error) -> Self {
        let reason = match error {
            object_store::Error::NotFound { .. } => "it does not exist".to_owned(),
            object_store::Error::PermissionDenied { .. } => {
                "the store denies access: check the credentials, and that they may read, write and list there"
                    .to_owned()
            }
            object_store::Error::Unauthenticated { .. } => {
                "the store does not accept the credentials".to_owned()
            }
            error => extract_message(&innermost_reason(error)),
        };
        Self::Store {
            what,
            reason,
            missing: matches!(error, object_store::Error::NotFound { .. }),
        }
    }

    /// An object whose content cannot be read.
    pub(crate) fn content(path: &str, error: &std::io::Error) -> Self {
        if error
            .get_ref()
            .is_some_and(|cause| cause.is::<DecryptionError>())
        {
            Self::WrongKey(path.to_owned())
        } else {
            Self::Damaged {
                path: path.to_owned(),
                problem: error.to_string(),
            }
        }
    }

    /// A store that did not answer.
    pub(crate) fn timeout(what: String) -> Self {
        Self::Store {
            what,
            reason: "the store did not answer in time".to_owned(),
            missing: false,
        }
    }

    /// Whether an object does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Store { missing: true, .. })
    }

    /// Whether an object is missing or has changed since it was written.
    pub fn is_damage(&self) -> bool {
        self.is_missing() || matches!(self, Self::Damaged { .. } | Self::WrongKey(_))
    }

    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Store { .. })
    }
}

/// Extracts the store's or the system's message from a text that also has the whole request and the store's XML.
fn extract_message(text: &str) -> String {
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split_once(&format!("</{name}>"))
            .map(|(content, _)| content)
    };
    match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{message} ({code})"),
        _ => text
            .rsplit_once(" - ")
            .map_or(text, |(_, last)| last)
            .to_owned(),
    }
}

/// The last reason that says something new: the library repeats the request in those above.
fn innermost_reason(error: &dyn StdError) -> String {
    let mut texts = vec![error.to_string()];
    let mut source = error.source();
    while let Some(cause) = source {
        texts.push(cause.to_string());
        source = cause.source();
    }
    texts.dedup_by(|next, before| before.contains(next.as_str()));
    texts.pop().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::extract_message;

    #[test]
    fn people_read_what_the_store_said() {
        let request = "Error performing GET http://127.0.0.1:1/b?prefix=x - Server returned non-2xx status code: 404 Not Found: ";
        let xml =
            "<Error><Code>NoSuchBucket</Code><Message>The bucket does not exist.</Message></Error>";
        let text = extract_message(&format!("{request}{xml}"));
        assert_eq!(text, "The bucket does not exist. (NoSuchBucket)");
        let refused =
            "Error performing GET http://127.0.0.1:1/b in 7ms - HTTP error: Connection refused";
        assert_eq!(extract_message(refused), "HTTP error: Connection refused");
        assert_eq!(extract_message("disk full"), "disk full");
    }
}
