//! A member's page `/metrics`. Cairn and each etcd have it, and it needs no user.

use client::{Member, Members};
use proto::etcdserverpb as pb;

/// The text of the page.
pub struct Metrics(String);

impl Metrics {
    /// `None` if the member does not serve the page.
    pub async fn fetch(members: &Members, member: &Member) -> Option<Self> {
        let page = members.page(member, "/metrics", None).await.ok()?;
        page.status
            .is_success()
            .then(|| Self(String::from_utf8_lossy(&page.body).into_owned()))
    }

    /// Like [`Metrics::fetch`], at the URL in a member list. From behind a tunnel, that may lead to another server.
    pub async fn fetch_listed(members: &Members, listed: &pb::Member) -> Option<Self> {
        let metrics = Self::fetch(members, &members.at(listed.client_ur_ls.first()?).ok()?).await?;
        metrics
            .sum("etcd_server_id", &format!("\"{:x}\"", listed.id))
            .map(|_| metrics)
    }

    /// The labels and the value of each series of a metric.
    pub fn series(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, value.parse().ok()?))
        })
    }

    /// The sum of the series whose labels contain a text; `None` if there is none.
    pub fn sum(&self, name: &str, label: &str) -> Option<f64> {
        self.series(name)
            .filter(|(labels, _)| labels.contains(label))
            .map(|(_, value)| value)
            .reduce(|a, b| a + b)
    }
}
