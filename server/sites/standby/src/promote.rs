//! Leads a promotion. Any member of the standby can do that:
//!
//! 1. It refuses what cannot succeed, and reserves a majority of the members. Nothing is changed up to here.
//! 2. It fences the primary, unless a token says that this is done.
//! 3. The members receive the last entries, and stop.
//! 4. It claims the succession in the primary's archive. From here on the fence is never lifted.
//! 5. The member with the newest state becomes the first member of the fork, and then all others join.
//!
//! If it stops before step 5, the promotion can be repeated. Afterwards the first member tells the others itself.

mod refusals;

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use client::describe_status;
use futures::future::{join, join_all};
use process::format_error;
use proto::cairnpb::{
    FirstMember, Fork, Promote, SiteChanged, SiteRole, SiteStatus, Unfence, promote::Way,
    site_change::Change,
};
use succession::{
    Fence, Token, agreement,
    fork::{descends_from, find_successor},
    handover::Handover,
    history,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tracing::{info, warn};

use crate::{
    Answer, Standby, ask_neighbours,
    hold::{self, Goal, HOLD_TIMEOUT, PEER_TIMEOUT, POLL_INTERVAL, Report, Request},
    remote::{WITHOUT_CLAIM_HINT, within_timeout},
    role::new_cluster,
};

/// Maximum number of members of a new cluster.
const MAX_MEMBERS: usize = 15;
/// How long members get for the last entries: in a switchover, whose fence is then lifted, and otherwise.
const SWITCHOVER_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a planned promotion waits for the other members once a majority has the last entry.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);
const VOID_TOKEN: &str =
    "the primary has accepted writes again, so its token is void. Demote it again";

/// The outcome of a request for the primary's fence.
enum Fencing {
    /// It is raised, and this is the token.
    Raised(String),
    /// A member answers, but the fence may not be raised.
    Failed(String),
    /// No member answers.
    Unreachable(String),
}

/// One attempt to promote.
struct Attempt<'a> {
    standby: &'a Standby,
    number: u64,
    source: String,
    /// All members of the new cluster.
    members: Vec<FirstMember>,
    /// The members that take part, with their last reports.
    reserved: Vec<(FirstMember, Report)>,
    /// Why the others do not.
    absences: Vec<String>,
    claims: bool,
    /// Whether the user has said that no other standby is promoted.
    ignores_successors: bool,
    /// The first revision of a successor that is ignored.
    used_revision: i64,
    /// Whether a failure must lift the primary's fence.
    owns_fence: bool,
    /// Whether it has reached the claim. A failure then neither lifts the fence nor releases the members.
    is_committing: bool,
    warnings: Vec<String>,
}

impl Standby {
    /// Promotes this member's site. The members restart afterwards.
    ///
    /// # Errors
    /// What has prevented it, and what to do.
    pub async fn promote(&self, request: Promote) -> anyhow::Result<SiteChanged> {
        let promoted = self.try_to_promote(request.clone()).await;
        if let Err(error) = &promoted {
            warn!(error = format_error(error), "the promotion has failed");
            let mut progress = self.progress.lock();
            progress.failed_promotion = Some(request);
            progress.promotion_failure = format_error(error);
        }
        promoted
    }

    async fn try_to_promote(&self, request: Promote) -> anyhow::Result<SiteChanged> {
        let way = request
            .way
            .context("the promotion has no token, and is not forced")?;
        let source = self.source();
        self.check_way(&way, &source)?;
        let is_own_list = request.members.is_empty();
        let mut attempt = Attempt {
            standby: self,
            number: rand::random(),
            source,
            members: if is_own_list {
                self.members()
            } else {
                request.members
            },
            reserved: Vec::new(),
            absences: Vec::new(),
            claims: self.remote.has_archive() && !request.without_claim,
            ignores_successors: request.without_claim && matches!(way, Way::Abandon(_)),
            used_revision: 0,
            owns_fence: false,
            is_committing: false,
            warnings: Vec::new(),
        };
        ensure!(
            attempt.members.len() <= MAX_MEMBERS,
            "a new cluster has at most {MAX_MEMBERS} members"
        );
        new_cluster(&attempt.blank_fork(), &self.config.name)?;

        match attempt.run(&way, is_own_list).await {
            Ok(fork) => Ok(SiteChanged {
                status: None,
                fork: Some(fork),
                warnings: attempt.warnings,
            }),
            Err(error) => Err(attempt.give_up(error).await),
        }
    }

    fn check_way(&self, way: &Way, source: &str) -> anyhow::Result<()> {
        let site = &self.config.site.name;
        ensure!(
            !site.is_empty(),
            "this member has no --cairn-site: start it with the name of its site"
        );
        match way {
            Way::Token(text) => {
                let token: Token = text.parse().map_err(anyhow::Error::msg)?;
                ensure!(
                    token.cluster_id == source,
                    "the token is of cluster {}, and this standby follows cluster {source}. It may be that of an earlier switchover",
                    token.cluster_id
                );
                ensure!(
                    token.fence == Fence::for_site(site),
                    "the token is for another successor than site {site}"
                );
            }
            Way::Abandon(cluster_id) => ensure!(
                cluster_id == source,
                "this standby follows cluster {source}, and not the one that is to be abandoned"
            ),
            Way::Switchover(_) => ensure!(
                self.remote.members.is_some(),
                "a switchover needs --cairn-remote. Use 'cairn standby demote', and then 'promote' with its token"
            ),
        }
        Ok(())
    }
}

impl Attempt<'_> {
    async fn run(&mut self, way: &Way, is_own_list: bool) -> anyhow::Result<Fork> {
        let is_forced = matches!(way, Way::Abandon(_));
        let earlier_claim = self.check_archive(is_forced).await?;
        let (standby, own_list) = (self.standby, self.standby.members());
        if standby.delay_millis() > 0 {
            standby.measure_primary(&standby.ask_primary().await).await;
        }
        let others = standby.check_not_promoted(&own_list);
        let (others, reserved) = join(others, self.reserve(is_own_list)).await;
        others.and(reserved)?;
        self.check_room(is_forced).await?;
        self.check_return().await?;
        self.check_histories()?;
        self.check_successors()?;
        self.check_migration_fence()?;

        match way {
            Way::Token(token) => {
                self.check_token_before_delay_ends(token.trim()).await?;
                self.drain_to_token(token.trim(), DRAIN_TIMEOUT).await?;
                self.check_still_fenced().await?;
            }
            Way::Switchover(_) => {
                let token = match self.find_claimed_token(earlier_claim.as_ref()) {
                    Some(token) => token,
                    None => {
                        self.check_switchover().await?;
                        match self.fence().await? {
                            Fencing::Raised(token) => token,
                            Fencing::Failed(reason) | Fencing::Unreachable(reason) => bail!(reason),
                        }
                    }
                };
                failpoint::SITE_AFTER_FENCE.hit();
                ensure!(!token.is_empty(), "the fence was lifted at once: try again");
                self.drain_to_token(&token, SWITCHOVER_DRAIN_TIMEOUT)
                    .await?;
                self.check_still_fenced().await?;
            }
            Way::Abandon(_) => self.drain_rest().await?,
        }

        // The last entries may have changed both, above all those of a delayed standby.
        self.check_room(is_forced).await?;
        self.check_migration_fence()?;
        let (first, mut fork) = self.choose_fork(is_forced)?;
        // The old primary may have acted on the claim of an interrupted attempt, so that fork is kept if possible.
        if let Some(earlier) = earlier_claim
            .clone()
            .filter(|earlier| earlier.members == fork.members && earlier.is_forced >= is_forced)
            && (earlier.revision, earlier.digest) == (fork.revision, fork.digest)
            && earlier.used_revision >= fork.used_revision
        {
            fork = earlier;
        }
        self.is_committing = true;
        self.claim(&fork, earlier_claim.as_ref()).await?;
        failpoint::SITE_AFTER_CLAIM.hit();

        // This process ends soon after its own request, so that is the last one unless only it has the state.
        let begin = Request::Begin(self.number, fork.clone());
        let name = &first.name;
        self.send(&first, &begin).await.with_context(|| {
            format!("member {name} may not have been promoted: look at the status, and try again")
        })?;
        info!(
            revision = fork.revision,
            forced = is_forced,
            "cluster-id" = fork.cluster_id,
            "promoting the standby"
        );
        let join = Request::Join(fork.clone());
        let others = self.reserved.iter().filter(|(member, _)| *member != first);
        join_all(others.map(|(member, _)| self.send(member, &join))).await;

        self.warnings.extend(self.absences.iter().map(|absence| {
            format!("{absence}. It joins when it is back, unless it follows another cluster")
        }));
        Ok(fork)
    }

    fn blank_fork(&self) -> Fork {
        Fork {
            source: self.source.clone(),
            site: self.standby.config.site.name.clone(),
            members: self.members.clone(),
            ..Fork::default()
        }
    }

    /// The last reports of the members that take part.
    fn reports(&self) -> impl Iterator<Item = &Report> + Clone {
        self.reserved.iter().map(|(_, report)| report)
    }

    fn statuses(&self) -> impl Iterator<Item = &SiteStatus> + Clone {
        self.reports().map(|report| &report.status)
    }

    /// Adds a warning, unless an earlier step or another member has given it.
    fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    async fn send(&self, member: &FirstMember, request: &Request) -> anyhow::Result<Report> {
        let response = hold::send(&self.standby.peers, &member.peer_urls, request);
        let response = timeout(PEER_TIMEOUT, response).await;
        let body = response.context("it does not answer")??;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Sends a request to the members that take part, and leaves out those that fail. A majority must remain.
    async fn send_to_all(&mut self, request: &Request) -> anyhow::Result<()> {
        let members: Vec<_> = self.reserved.drain(..).map(|(member, _)| member).collect();
        let reports = join_all(members.iter().map(|member| self.send(member, request))).await;
        for (member, report) in members.into_iter().zip(reports) {
            match report.and_then(|report| self.check_report(&member, report)) {
                Ok(report) => self.reserved.push((member, report)),
                Err(error) => self.absences.push(format!(
                    "member {} takes no part: {}",
                    member.name,
                    format_error(&error)
                )),
            }
        }
        let needed = agreement::majority(self.members.len());
        ensure!(
            self.reserved.len() >= needed,
            "a promotion needs {needed} of the {} members: {}. If they are gone for good, name the others with --members",
            self.members.len(),
            self.absences.join("; ")
        );
        Ok(())
    }

    fn check_report(&self, member: &FirstMember, report: Report) -> anyhow::Result<Report> {
        let status = &report.status;
        ensure!(
            status.member == member.name && status.site == self.standby.config.site.name,
            "its URL leads to member {} of site {}",
            status.member,
            status.site
        );
        ensure!(
            status.cluster_id.is_empty() || status.cluster_id == self.source,
            "it follows cluster {}",
            status.cluster_id
        );
        Ok(report)
    }

    async fn reserve(&mut self, is_own_list: bool) -> anyhow::Result<()> {
        let unasked = |member: &FirstMember| (member.clone(), Report::default());
        self.reserved = self.members.iter().map(unasked).collect();
        let list = is_own_list.then(|| self.members.clone());
        let request = Request::Reserve(self.number, list.unwrap_or_default());
        self.send_to_all(&request).await
    }

    /// Asks all members for new reports, which also keeps them reserved.
    async fn poll(&mut self) -> anyhow::Result<()> {
        self.send_to_all(&Request::Reserve(self.number, Vec::new()))
            .await
    }

    /// The token of a switchover that was interrupted after its claim. The old primary may be a standby by now.
    fn find_claimed_token(&self, claim: Option<&Fork>) -> Option<String> {
        let claim = claim.filter(|claim| !claim.is_forced)?;
        let is_fenced = |own: &&SiteStatus| own.revision == claim.revision && !own.token.is_empty();
        Some(self.statuses().find(is_fenced)?.token.clone())
    }

    /// Refuses a switchover that would pause writes for long, or has no proof that the copies are right.
    async fn check_switchover(&self) -> anyhow::Result<()> {
        let (site, primary) = (self.standby.site(), self.standby.ask_primary().await);
        let primary: Vec<_> = primary.iter().map(|(_, status)| status).collect();
        // A member that could not restart has refused to take part, and would still be asked to join.
        let mut blocked = ask_neighbours(&self.standby.peers, site, &self.members).await;
        blocked.retain(|own| own.blocks_handover);
        blocked.retain(|own| self.statuses().all(|other| other.member != own.member));
        let own: Vec<_> = self.statuses().chain(&blocked).collect();
        let find = |way: Handover| {
            way.find_obstacles(&primary, site, &own, self.members.len() - own.len())
        };
        let obstacles = find(Handover::Switchover);
        let advice = if find(Handover::TwoSteps).is_empty() {
            format!(
                ". Try again, or accept a longer pause: run 'cairn standby demote --successor {site}' at the primary"
            )
        } else {
            String::new()
        };
        ensure!(
            obstacles.is_empty(),
            "{}. The primary is unchanged{advice}",
            obstacles.join("; ")
        );
        Ok(())
    }

    /// Fences the primary. It is an error if that has another successor.
    async fn fence(&mut self) -> anyhow::Result<Fencing> {
        let standby = self.standby;
        let answers = standby.remote.ask().await;
        let own = standby.status().await?;
        for (_, other) in &answers.statuses {
            ensure!(
                other.role() != SiteRole::Primary
                    || !other.has_leader
                    || find_successor(&own, &other.forks).is_none(),
                "site {} has replaced the primary, and serves. Run 'cairn standby rejoin' here, or stop that site first",
                other.site
            );
        }

        let primary = standby.members_of_source(answers.statuses);
        let (Some(members), Some((member, status))) = (&standby.remote.members, primary.first())
        else {
            return Ok(Fencing::Unreachable(format!(
                "no member of the primary answers: {}",
                answers.errors.join("; ")
            )));
        };
        if !status.has_leader {
            return Ok(Fencing::Failed("the primary has no leader".to_owned()));
        }

        if self.ignores_successors && status.role() == SiteRole::Superseded {
            return Ok(Fencing::Raised(status.token.clone()));
        }

        // A call that times out may still take effect.
        self.owns_fence = status.role() == SiteRole::Primary;
        let members = members.with_call_timeout(HOLD_TIMEOUT / 3);
        let take_over = Change::TakeOver(standby.site().into());
        match members.change_site(member, take_over).await {
            Ok(changed) => Ok(Fencing::Raised(changed.status.unwrap_or_default().token)),
            Err(error) if error.code() == Code::AlreadyExists => {
                self.owns_fence = false;
                bail!("{}", describe_status(member, &error))
            }
            Err(error) => Ok(Fencing::Failed(describe_status(member, &error))),
        }
    }

    /// Waits until a majority has stopped at the state of a token.
    async fn drain_to_token(&mut self, token: &str, limit: Duration) -> anyhow::Result<()> {
        let revision = token.parse::<Token>().map_err(anyhow::Error::msg)?.revision;
        let is_void = self.statuses().any(|own| own.revision > revision);
        ensure!(!is_void, VOID_TOKEN);
        self.send_to_all(&Request::Drain(self.number, Goal::Token(token.to_owned())))
            .await?;
        let is_there = |report: &Report| {
            report.digest.is_some() && report.status.token == token && !report.status.differs
        };
        let mut deadline = Instant::now() + limit;
        loop {
            let arrived = self.reports().filter(|report| is_there(report)).count();
            let has_majority = arrived >= agreement::majority(self.members.len());
            if has_majority {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
            if arrived == self.reserved.len() || (has_majority && Instant::now() >= deadline) {
                break;
            }
            if Instant::now() >= deadline {
                let states = self.statuses().map(|own| {
                    let problem = own.differs.then_some("its hash differs");
                    let (member, problem) = (&own.member, problem.unwrap_or(&own.problem));
                    let state =
                        format!("member {member} is at revision {} {problem}", own.revision);
                    state.trim().to_owned()
                });
                bail!(
                    "no majority has reached the state of the token {token}: {}. Check that the primary is still fenced, and try again. \
                     A member that is at the token's revision has other leases: run 'cairn standby rejoin' here first",
                    states.collect::<Vec<_>>().join("; ")
                );
            }
            sleep(POLL_INTERVAL).await;
            self.poll().await?;
        }
        // The others cannot be the first member.
        for (_, report) in &mut self.reserved {
            report.digest = report.digest.filter(|_| is_there(report));
        }
        Ok(())
    }

    /// Refuses the token of a demotion that was cancelled, as far as the primary can be asked. Each of promotion and
    /// cancellation shows in a status before it asks the other site, so at least one sees the other.
    async fn check_still_fenced(&self) -> anyhow::Result<()> {
        let stopped = self.reports().filter(|report| report.digest.is_some());
        let fenced_at = stopped.map(|report| report.status.index).min().unwrap_or(0);
        let primary = self.standby.ask_primary().await;
        let is_open = |(_, own): &Answer| own.role() == SiteRole::Primary && own.index > fenced_at;
        ensure!(!primary.iter().any(is_open), VOID_TOKEN);
        ensure!(
            !primary.iter().any(|(_, status)| status.is_cancelling),
            "the demotion of the primary is being cancelled. Look at its status, and try again"
        );
        Ok(())
    }

    /// Fences the primary if it can be reached, and brings all members to the newest state that any can get.
    async fn drain_rest(&mut self) -> anyhow::Result<()> {
        let mut is_reachable = false;
        if self.standby.remote.members.is_some() {
            let fenced = self.fence().await?;
            failpoint::SITE_AFTER_FENCE.hit();
            // A primary that was not fenced may still have a member that answers.
            is_reachable = !matches!(fenced, Fencing::Unreachable(_));
            if let Fencing::Failed(error) | Fencing::Unreachable(error) = fenced {
                self.warn(format!("the old primary is not fenced yet: {error}"));
            }
        }
        let goal = Goal::Rest {
            journal: is_reachable,
            archive: self.claims,
        };
        self.drain_all(goal).await?;

        let (newest, fork) = self.choose_fork(true)?;
        let is_behind = |report: &Report| report.status.index > 0 && !report.is_at(&fork);
        if self.reports().any(is_behind) {
            self.drain_all(Goal::Peer(fork.index, newest.peer_urls))
                .await?;
        }
        for warning in Vec::from_iter(self.reports().flat_map(|own| own.warnings.clone())) {
            self.warn(warning);
        }
        Ok(())
    }

    /// Waits until all members have stopped, because any may have the newest state.
    async fn drain_all(&mut self, goal: Goal) -> anyhow::Result<()> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        self.send_to_all(&Request::Drain(self.number, goal)).await?;
        while let Some((member, _)) = self.reserved.iter().find(|(_, own)| own.digest.is_none()) {
            ensure!(
                Instant::now() < deadline,
                "member {} is still applying the last entries. Try again, or stop that member",
                member.name
            );
            sleep(POLL_INTERVAL).await;
            self.poll().await?;
        }
        Ok(())
    }

    /// The member with the newest state, and the fork at that state.
    fn choose_fork(&mut self, is_forced: bool) -> anyhow::Result<(FirstMember, Fork)> {
        let own_name = &self.standby.config.name;
        let mut stopped = self.reserved.clone();
        stopped.retain(|(_, report)| report.digest.is_some() && report.status.index > 0);
        let newest = stopped
            .iter()
            .max_by_key(|(member, Report { status, .. })| {
                (!status.differs, status.index, member.name != *own_name)
            });
        let (member, Report { status, digest, .. }) = newest.context("no member has a copy")?;
        let times = self.statuses().map(|status| status.current_at);
        let mut fork = Fork {
            index: status.index,
            term: status.term,
            revision: status.revision,
            digest: digest.unwrap_or_default(),
            is_forced,
            current_at: times.max().unwrap_or_default(),
            source_history: history::ids(&status.histories).to_vec(),
            ..self.blank_fork()
        };
        if is_forced {
            fork.used_revision = self.used_revision_above(status.revision);
        }
        // A restore can have the ID of its ancestor, and end at the same index. Its successor would then pass for the
        // ancestor's. The new log begins far after the fork, so the next index serves as well.
        loop {
            fork.cluster_id = format!("{:x}", new_cluster(&fork, own_name)?.0.cluster_id);
            if !descends_from(status, &fork) {
                break;
            }
            fork.index += 1;
        }
        if status.differs {
            self.warn("the hashes of all copies have differed from the primary's: check the data");
        }
        Ok((member.clone(), fork))
    }

    async fn claim(&mut self, fork: &Fork, earlier: Option<&Fork>) -> anyhow::Result<()> {
        if !self.claims {
            if fork.is_forced {
                self.warn(
                    "the succession is not claimed in an archive: do not promote another standby",
                );
            }
            return Ok(());
        }
        let standby = self.standby;
        let write = async {
            let ancestors = standby.status().await?.forks;
            within_timeout(standby.remote.archive().await?.claim(fork, &ancestors)).await
        };
        let (claim, polled) = join(write, self.poll()).await;
        let claim = claim.map_err(|error| {
            anyhow!("the succession could not be claimed in the primary's archive: {}. Try again. {WITHOUT_CLAIM_HINT}", format_error(&error))
        })?;
        ensure!(
            claim == *fork || Some(&claim) == earlier,
            refusals::describe_rival(&claim, fork)
        );
        polled
    }

    /// Lifts the fence of this attempt, and lets the members follow again. Returns `error` with the outcome.
    async fn give_up(&mut self, mut error: anyhow::Error) -> anyhow::Error {
        if self.is_committing {
            // The members wait for their timeout, and then report that the outcome is unknown.
            return anyhow!(
                "{}. A fenced primary stays fenced. Wait {HOLD_TIMEOUT:?} before the next try",
                format_error(&error)
            );
        }
        let standby = self.standby;
        if let Some(members) = standby.remote.members.as_ref().filter(|_| self.owns_fence) {
            // The members are still reserved, so no other attempt can rely on this fence.
            let lift = Change::Unfence(Unfence { force: true });
            let is_foreign = |token: Token| token.fence != Fence::for_site(standby.site());
            let is_lifted = match standby.ask_primary().await.first() {
                // The request has timed out, and another site was faster.
                Some((_, status)) if status.token.parse().is_ok_and(is_foreign) => false,
                Some((member, _)) => members.change_site(member, lift).await.is_ok(),
                None => false,
            };
            let outcome = if is_lifted {
                "The primary accepts writes again"
            } else {
                "The primary may be fenced: try again, or run 'cairn standby cancel' there"
            };
            error = anyhow!("{}. {outcome}", format_error(&error));
        }
        let release = Request::Release(self.number);
        join_all(self.members.iter().map(|own| self.send(own, &release))).await;
        error
    }
}
