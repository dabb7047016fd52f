//! Calls to the followers, on their peer ports.

use anyhow::{Context, bail, ensure};
use client::{Member, Members};
use config::Client;
use cutover::{Clusters, PATH, Peer, Request, Status};
use follower::Source;
use futures::future::join_all;
use succession::agreement::{Roll, check_one_cluster};

/// All members of the new cluster.
pub(super) struct Followers {
    client: Members,
    members: Vec<(String, Member)>,
    /// The status of the first follower that answered.
    first: Status,
    /// Why the given followers would not form one cluster.
    pub split: Option<String>,
}

/// The answer of each member to one request, with its name.
pub(super) struct Answers(pub Vec<(String, anyhow::Result<Status>)>);

impl Followers {
    /// Asks the given followers for all members of the new cluster.
    pub async fn find(settings: &Client) -> anyhow::Result<Self> {
        let client = Members::new(settings)?;
        let given = client.configured();
        let results = join_all(given.iter().map(|member| call(&client, member, None))).await;
        let mut answers = Vec::new();
        let mut errors = Vec::new();
        for (member, result) in given.iter().zip(results) {
            match result {
                Ok(status) => answers.push((member, status)),
                Err(error) => errors.push(error.to_string()),
            }
        }
        let Some((_, first)) = answers.first() else {
            bail!(
                "no follower answers: {}\nGive a peer URL in --to. With TLS, give --peer-cacert, --peer-cert and --peer-key",
                errors.join("; ")
            );
        };

        let mut members = Vec::new();
        for (name, urls) in &first.members {
            // A given URL may be the only one that this machine can reach.
            let member = match answers.iter().find(|(_, status)| status.name == *name) {
                Some((member, _)) => (*member).clone(),
                None => client.at(urls.first().map_or("", String::as_str))?,
            };
            members.push((name.clone(), member));
        }
        let rolls: Vec<(&str, Roll)> = answers
            .iter()
            .map(|(_, status)| (status.name.as_str(), status.members.clone()))
            .collect();
        Ok(Self {
            members,
            split: check_one_cluster(&rolls).err(),
            first: first.clone(),
            client,
        })
    }

    /// The IDs of the source and of the new cluster.
    pub fn clusters(&self) -> anyhow::Result<Clusters> {
        let Status { name, problem, .. } = &self.first;
        let problem = problem.as_deref().unwrap_or("try again");
        self.first
            .clusters
            .with_context(|| format!("{name} has not reached the source yet: {problem}"))
    }

    /// The source, with the members that the followers have found in an earlier attempt.
    pub fn complete(&self, mut source: Source) -> Source {
        source.add_members(&self.first.source_urls);
        source
    }

    /// Sends a request to all members, or only asks for their statuses.
    pub async fn ask(&self, request: Option<Request>) -> Answers {
        let ask = async |(name, member): &(String, Member)| {
            let answer = call(&self.client, member, request).await;
            (
                name.clone(),
                answer.and_then(|status| self.check_identity(name, status)),
            )
        };
        Answers(join_all(self.members.iter().map(ask)).await)
    }

    /// A vote counts only from the expected member of this very migration.
    fn check_identity(&self, name: &str, status: Status) -> anyhow::Result<Status> {
        let first = &self.first;
        let has_other_ids = status
            .clusters
            .zip(first.clusters)
            .is_some_and(|(a, b)| a != b);
        ensure!(
            status.name == name && status.members == first.members && !has_other_ids,
            "its --cairn-follow, --initial-cluster or --initial-cluster-token differs from that of {}",
            first.name
        );
        Ok(status)
    }

    /// The client URLs of the members that have announced them. That takes a write to the new cluster's log, so it
    /// proves that the cluster works.
    pub async fn serving_members(&self, answers: &Answers) -> Vec<(String, Vec<String>)> {
        let list = async |((name, member), peer): (&(String, Member), Peer)| {
            matches!(peer, Peer::Promoted(_)).then_some(())?;
            let page = self.client.page(member, "/members", None).await.ok()?;
            let listed: Vec<state::Member> = serde_json::from_slice(&page.body).ok()?;
            let own = listed.into_iter().find(|listed| listed.name == *name)?;
            (!own.client_urls.is_empty()).then_some((own.name, own.client_urls))
        };
        let lists = join_all(self.members.iter().zip(answers.peers()).map(list)).await;
        lists.into_iter().flatten().collect()
    }
}

async fn call(
    client: &Members,
    member: &Member,
    request: Option<Request>,
) -> anyhow::Result<Status> {
    let json = request
        .map(|request| serde_json::to_vec(&request))
        .transpose()?;
    let page = client.page(member, PATH, json).await?;
    ensure!(
        page.status.as_u16() != 409,
        "{}",
        String::from_utf8_lossy(&page.body)
    );
    let status = serde_json::from_slice(&page.body).ok();
    status.with_context(|| {
        format!(
            "{} is not the peer URL of a member with --cairn-follow",
            member.endpoint
        )
    })
}

impl Answers {
    /// The statuses of the members that have answered.
    pub fn statuses(&self) -> impl Iterator<Item = &Status> {
        self.0.iter().filter_map(|(_, answer)| answer.as_ref().ok())
    }

    /// The votes of all members.
    pub fn peers(&self) -> Vec<Peer> {
        let answers = self.0.iter().map(|(_, answer)| answer.as_ref());
        answers
            .map(|answer| answer.map_or(Peer::Unreachable, Status::to_peer))
            .collect()
    }

    /// Fails unless all members have accepted the request.
    pub fn require_all(&self) -> anyhow::Result<()> {
        for (name, answer) in &self.0 {
            if let Err(error) = answer {
                bail!("{name}: {error}");
            }
        }
        Ok(())
    }

    /// The first error, or else the first problem that a follower reports.
    pub fn first_problem(&self) -> Option<String> {
        let reported =
            |status: &Status| Some(format!("{}: {}", status.name, status.problem.as_ref()?));
        match self.require_all() {
            Ok(()) => self.statuses().find_map(reported),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Why the first follower that has aborted by itself did so.
    pub fn abort_reason(&self) -> &str {
        let reason = self
            .statuses()
            .find_map(|status| status.abort_reason.as_deref());
        reason.unwrap_or("another command has aborted it")
    }
}
