//! Why an archive cannot be read or written.

use std::error::Error as StdError;

use crate::seal::DecryptionError;

/// The reason for a call that ran into its deadline.
pub(crate) const NO_ANSWER: &str = "the store did not answer in time";
/// Maximum number of characters of a store's reason. A proxy may answer with a whole web page.
const MAX_REASON_CHARS: usize = 600;

/// Why an archive cannot be read or written. Each text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location cannot hold an archive, or its settings are incomplete.
    #[error("{0}")]
    Config(String),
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
    /// There is no key, and the archive has encrypted backups.
    #[error(
        "{0} has encrypted backups, and this one would not be encrypted: give the key by --encryption-key-file. To stop encrypting, give --allow-unencrypted"
    )]
    Unencrypted(String),
    /// An object was encrypted with another key, or changed since.
    #[error(
        "{0} cannot be decrypted with this key: give the key that it was written with, by --former-encryption-key-file. If the key is correct, the object is damaged"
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
        let text = innermost_reason(error);
        let refusal = extract_refusal(&text);
        // A missing bucket or upload has the status of a missing object, and says nothing about the object.
        let missing = matches!(error, object_store::Error::NotFound { .. })
            && !matches!(
                xml_element(&text, "Code"),
                Some("NoSuchBucket" | "NoSuchUpload")
            );
        let reason = match refusal {
            _ if missing => "it does not exist".to_owned(),
            Some(refusal) if is_denied(error) => {
                format!(
                    "{refusal}. Check the credentials, and that they may read, write and list there"
                )
            }
            Some(refusal) => refusal,
            // The text before it repeats the request.
            None => shorten(text.split_once(" - ").map_or(&text[..], |(_, last)| last)),
        };
        Self::Store {
            what,
            reason,
            missing,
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
            reason: NO_ANSWER.to_owned(),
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

/// Whether the store's policy forbids the request. The library has no error of its own for that in a listing.
pub(crate) fn is_denied(error: &object_store::Error) -> bool {
    xml_element(&innermost_reason(error), "Code") == Some("AccessDenied")
}

/// The content of the first XML element with this name, unless it is empty.
fn xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    let (content, _) = rest.split_once(&format!("</{name}>"))?;
    Some(content).filter(|content| !content.is_empty())
}

/// Extracts the store's message and code from a text that also has the whole request and the store's XML.
fn extract_refusal(text: &str) -> Option<String> {
    let code = shorten(xml_element(text, "Code")?);
    let Some(message) = xml_element(text, "Message") else {
        return Some(code);
    };
    let entities = [
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    let unescape = |text: String, (entity, plain)| text.replace(entity, plain);
    let message = entities.into_iter().fold(shorten(message), unescape);
    Some(format!("{message} ({code})"))
}

/// Makes one bounded line of a store's text.
fn shorten(text: &str) -> String {
    text.trim()
        .chars()
        .take(MAX_REASON_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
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
    use super::*;

    /// The error for a response with this status and body, as the library wraps it.
    fn store_error(status: u16, body: &str) -> Error {
        let text = format!("Error performing PUT http://127.0.0.1:1/b/o in 7ms - {status}: {body}");
        let path = "o".to_owned();
        let source = text.into();
        let error = match status {
            403 => object_store::Error::PermissionDenied { path, source },
            404 => object_store::Error::NotFound { path, source },
            _ => object_store::Error::Generic {
                store: "S3",
                source,
            },
        };
        Error::store("write o".to_owned(), &error)
    }

    #[test]
    fn store_errors_show_code_and_message() {
        for (status, code, message, expected) in [
            (
                403,
                "RequestTimeTooSkewed",
                "Skewed.",
                "Skewed. (RequestTimeTooSkewed)",
            ),
            (
                403,
                "AccessDenied",
                "no &quot;kms&quot;",
                "no \"kms\" (AccessDenied). Check",
            ),
            (403, "AccessDenied", "", "AccessDenied. Check"),
            (
                404,
                "NoSuchBucket",
                "No bucket.",
                "No bucket. (NoSuchBucket)",
            ),
            (404, "NoSuchKey", "No key.", "it does not exist"),
            (503, "SlowDown", "Later.", "Later. (SlowDown)"),
        ] {
            let xml = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            let error = store_error(status, &xml);
            let expected = format!("could not write o: {expected}");
            assert!(error.to_string().starts_with(&expected), "{error}");
            assert_eq!(error.is_damage(), code == "NoSuchKey", "{error}");
        }

        assert!(store_error(404, "").is_missing());
        let page = store_error(403, &"Blocked - ask\n".repeat(1000)).to_string();
        assert!(
            page.starts_with("could not write o: 403: Blocked - ask Blocked"),
            "{page}"
        );
        assert!(page.len() < 2 * MAX_REASON_CHARS);
    }
}
