//! The flags of a member that has a standby cluster at another site, or belongs to one.

use std::{path::PathBuf, time::Duration};

use crate::{Error, FlagValues, Follow};

/// Maximum length of a site's name, which is that of a DNS label.
const MAX_NAME_BYTES: usize = 63;

/// A member's site, and how it reaches the other one. The members of both have these settings, because roles change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// The site's name; empty if the member has none.
    pub name: String,
    /// Whether an empty data directory makes a standby.
    pub begins_as_standby: bool,
    /// The cluster at the other site.
    pub remote: Option<Follow>,
    /// The location of its archive.
    pub archive: Option<String>,
    /// The files with the keys of that archive.
    pub archive_keys: Vec<PathBuf>,
    /// How long a standby waits before it applies a write.
    pub delay: Duration,
    /// Whether a standby answers linearizable reads from its copy.
    pub stale_reads: bool,
}

impl Site {
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Self, Error> {
        let keys = flags.list("cairn-remote-archive-key-file");
        let site = Self {
            name: flags.text("cairn-site"),
            begins_as_standby: flags.bool("cairn-standby"),
            remote: Follow::from_flags(flags, "cairn-remote")?,
            archive: Some(flags.text("cairn-remote-archive")).filter(|text| !text.is_empty()),
            archive_keys: keys.into_iter().map(PathBuf::from).collect(),
            delay: flags.duration("cairn-standby-delay"),
            stale_reads: flags.bool("cairn-standby-stale-reads"),
        };
        if site == Self::default() {
            return Ok(site);
        }

        let problem = if site.name.is_empty() {
            "the flags of a standby and of the other site need --cairn-site: name this member's site"
        } else if let Err(problem) = check_site_name(&site.name) {
            return Err(Error::Invalid(format!("--cairn-site: {problem}")));
        } else if site.begins_as_standby && site.remote.is_none() && site.archive.is_none() {
            "--cairn-standby needs --cairn-remote, --cairn-remote-archive or both"
        } else if site.begins_as_standby && !flags.text("cairn-follow").is_empty() {
            "--cairn-standby and --cairn-follow exclude each other: a standby copies a Cairn, and a follower an etcd"
        } else if site.archive.is_none() && !site.archive_keys.is_empty() {
            "--cairn-remote-archive-key-file needs --cairn-remote-archive"
        } else {
            return Ok(site);
        };
        Err(Error::Invalid(problem.to_owned()))
    }
}

/// Checks the name of a site. It appears in messages, metrics and the archive.
///
/// # Errors
/// What a name must look like.
pub fn check_site_name(name: &str) -> Result<(), &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed);
    is_valid
        .then_some(())
        .ok_or("the name of a site has 1 to 63 lowercase letters, digits and dashes")
}

#[cfg(test)]
mod tests {
    #[test]
    fn incomplete_flags_are_refused() {
        for (line, expected) in [
            ("--cairn-remote=a:1", "need --cairn-site"),
            ("--cairn-standby-delay=1h", "need --cairn-site"),
            ("--cairn-site=West", "lowercase"),
            ("--cairn-site=w --cairn-standby", "needs --cairn-remote"),
            (
                "--cairn-site=w --cairn-remote-cert=c",
                "needs --cairn-remote",
            ),
            (
                "--cairn-site=w --cairn-remote-archive-key-file=k",
                "needs --cairn-remote-archive",
            ),
            (
                "--cairn-site=w --cairn-standby --cairn-remote=a:1 --cairn-follow=b:1",
                "exclude",
            ),
        ] {
            let args = line.split(' ').map(str::to_owned);
            let parsed = crate::parse(args, std::iter::empty(), |_| unreachable!("no file"));
            let error = parsed.unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
