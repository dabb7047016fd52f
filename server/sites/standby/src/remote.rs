//! The other site: its members and its archive.

use std::time::Duration;

use anyhow::{Context, anyhow};
use archive::{Archive, Key, Keys, Location, Variables};
use client::{Members, SiteStatuses};
use config::Site;
use tokio::{sync::OnceCell, time::timeout};

/// The timeout of a question to the other site. A forced promotion waits for it when that site is gone.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a short request to the archive, which would otherwise be retried for minutes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The ways to the other site.
pub struct Remote {
    pub(crate) members: Option<Members>,
    location: Option<Location>,
    keys: Keys,
    archive: OnceCell<Archive>,
}

impl Remote {
    /// Checks the flags. It connects to nothing.
    ///
    /// # Errors
    /// A flag or a file that it names is unusable.
    pub fn new(site: &Site) -> anyhow::Result<Self> {
        let connect = |remote| Members::new(&datadir::with_password(remote, "--cairn-remote")?);
        let members = site.remote.as_ref().map(connect).transpose();
        let location = site.archive.as_deref().map(str::parse).transpose();
        let keys = site.archive_keys.iter().map(|path| Key::read(path));
        Ok(Self {
            members: members.context("--cairn-remote cannot be used")?,
            location: location.context("--cairn-remote-archive cannot be used")?,
            keys: Keys {
                former: keys
                    .collect::<Result<_, _>>()
                    .context("--cairn-remote-archive-key-file cannot be used")?,
                ..Keys::default()
            },
            archive: OnceCell::new(),
        })
    }

    /// The other site's endpoints, separated by commas.
    pub fn endpoints(&self) -> Option<String> {
        let members = self.members.as_ref()?.configured().iter();
        Some(
            members
                .map(|member| &member.endpoint[..])
                .collect::<Vec<_>>()
                .join(","),
        )
    }

    /// Asks all members of the other site for their roles. The one with the newest entry is the first.
    pub async fn ask(&self) -> SiteStatuses {
        let Some(members) = &self.members else {
            return SiteStatuses::default();
        };
        let mut answers = members.with_call_timeout(ASK_TIMEOUT).site_statuses().await;
        answers
            .statuses
            .sort_by_key(|(_, status)| std::cmp::Reverse(status.index));
        answers
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.location.is_some()
    }

    pub(crate) async fn archive(&self) -> anyhow::Result<&Archive> {
        let location = self
            .location
            .as_ref()
            .context("there is no --cairn-remote-archive")?;
        let open = async || {
            let variables = std::env::vars_os();
            let variables: Variables = variables
                .filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.into_string().ok()?))
                })
                .collect();
            let create = false;
            let archive = within_timeout(Archive::open(location, &variables, create)).await?;
            anyhow::Ok(archive.with_keys(self.keys.clone()))
        };
        self.archive.get_or_try_init(open).await
    }
}

/// Gives up a short request to the archive soon.
pub(crate) async fn within_timeout<T>(
    request: impl Future<Output = Result<T, archive::Error>>,
) -> anyhow::Result<T> {
    let result = timeout(ARCHIVE_TIMEOUT, request).await;
    Ok(result.map_err(|_| anyhow!("the archive does not answer"))??)
}
