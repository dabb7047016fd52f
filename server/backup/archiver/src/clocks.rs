//! Compares the clocks of the members, and chooses the member whose times are archived. Entries are the same on all
//! members, but times are not: a member has none while it is stopped or cut off, and its clock can be wrong.

use std::time::Duration;

use anyhow::anyhow;
use archive::timeline::RESOLUTION_MS;
use client::{JournalStream, Member, Members};
use contract::backup::Reason;
use futures::future::join_all;
use proto::cairnpb::{Moment, Position};
use tokio::time::{Instant, timeout};

use super::{now, pending::Pending, status::Status};

/// Clocks agree if they differ by at most this many milliseconds. A member's last moment can be a second old.
const MAX_SKEW_MS: i64 = 3_000;
/// How long a member may take for one step of a comparison.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the clocks are compared while the followed member's times are not those of this machine.
const COMPARE_EVERY: Duration = Duration::from_secs(10);

/// The members that have a time, each with the milliseconds by which it is ahead of this machine. A member without a
/// quorum seems to be behind: its time is the last one at which it had all writes.
pub(super) struct Clocks(Vec<(Member, i64)>);

impl Clocks {
    pub async fn read(members: &Members) -> Self {
        let read = async |member: Member| {
            let opened = timeout(PROBE_TIMEOUT, members.open_journal_at(&member, None)).await;
            let moment = opened.ok()?.ok()?.opening_moment()?;
            Some((member, moment.until.saturating_sub(now())))
        };
        let offsets = join_all(members.current().await.into_iter().map(read)).await;
        Self(offsets.into_iter().flatten().collect())
    }

    /// By how much the cluster's time is ahead of this machine's, unless they agree.
    pub fn skew(&self) -> Option<i64> {
        Some(self.median()).filter(|offset| !is_within_skew(*offset, 0))
    }

    /// The offset of the cluster's time. This machine decides between two members.
    fn median(&self) -> i64 {
        let mut offsets: Vec<i64> = self.0.iter().map(|(_, offset)| *offset).collect();
        if offsets.len().is_multiple_of(2) {
            offsets.push(0);
        }
        offsets.sort_unstable();
        offsets[offsets.len() / 2]
    }

    fn offset_of(&self, endpoint: &str) -> Option<i64> {
        self.0
            .iter()
            .find(|(member, _)| member.endpoint == endpoint)
            .map(|(_, offset)| *offset)
    }
}

fn is_within_skew(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= MAX_SKEW_MS.unsigned_abs()
}

/// The milliseconds without a record between two moments, or by which the clock went back.
fn gap_ms(last: &Moment, next: &Moment) -> i64 {
    let forward = next.since.saturating_sub(last.until);
    forward.max(last.until.saturating_sub(next.until)).max(0)
}

/// Checks each moment before it is archived.
pub(super) struct Timekeeper {
    members: Members,
    status: Status,
    /// The last moment after which the members were compared. The best of them may have no better successor.
    compared_after: Option<Moment>,
    /// When the clocks were compared, while they seem to disagree.
    compared_at: Option<Instant>,
    /// Whether they disagreed then. One comparison can be wrong on a busy machine.
    was_skewed: bool,
}

impl Timekeeper {
    pub fn new(members: Members, status: Status) -> Self {
        Self {
            members,
            status,
            compared_after: None,
            compared_at: None,
            was_skewed: false,
        }
    }

    /// Returns the journal of another member, if that one has better times than `next` of the member at `endpoint`.
    pub async fn find_better_journal(
        &mut self,
        endpoint: &str,
        pending: &Pending,
        next: &Moment,
    ) -> Option<JournalStream> {
        let last = pending.last_moment();
        let own_gap = last.map_or(0, |last| gap_ms(&last, next));
        let has_new_gap = own_gap > RESOLUTION_MS && self.compared_after != last;
        // Also false while old entries are read.
        let is_on_time = is_within_skew(next.until, now());
        if is_on_time {
            self.compared_at = None;
            self.report_skew(endpoint, None);
        }
        let is_recent = |time: Instant| time.elapsed() < COMPARE_EVERY;
        if !has_new_gap && (is_on_time || self.compared_at.is_some_and(is_recent)) {
            return None;
        }

        let clocks = Clocks::read(&self.members).await;
        (self.compared_after, self.compared_at) = (last, Some(Instant::now()));
        let median = clocks.median();
        let offset = clocks.offset_of(endpoint);
        let is_clock_wrong = offset.is_some_and(|offset| !is_within_skew(offset, median));
        if has_new_gap || is_clock_wrong {
            let others = clocks.0.iter().filter(|(member, offset)| {
                member.endpoint != endpoint && is_within_skew(*offset, median)
            });
            let measurements = others.map(async |(member, _)| {
                let gap = self.measure_gap(member, pending.timed, last);
                Some((timeout(PROBE_TIMEOUT, gap).await.ok()??, member))
            });
            let gaps = join_all(measurements).await.into_iter().flatten();
            if let Some((best_gap, member)) = gaps.min_by_key(|(gap, _)| *gap)
                && (is_clock_wrong || best_gap <= RESOLUTION_MS.max(own_gap - RESOLUTION_MS))
                && let Ok(better) = self
                    .members
                    .open_journal_at(member, Some(pending.timed))
                    .await
            {
                return Some(better);
            }
        }
        self.report_skew(
            endpoint,
            offset.filter(|offset| !is_within_skew(*offset, 0)),
        );
        None
    }

    /// The gap from `last` to the next moment of a member. `timed` is the entry of `last`.
    async fn measure_gap(
        &self,
        member: &Member,
        timed: Position,
        last: Option<Moment>,
    ) -> Option<i64> {
        let Some(last) = last else {
            return Some(0);
        };
        let opened = self.members.open_journal_at(member, Some(timed)).await;
        let mut journal = opened.ok()?;
        loop {
            let moments = journal.next().await.ok()?.moments;
            let is_later =
                |moment: &&Moment| (moment.index, moment.until) > (last.index, last.until);
            if let Some(next) = moments.iter().find(is_later) {
                return Some(gap_ms(&last, next));
            }
        }
    }

    fn report_skew(&mut self, endpoint: &str, skew: Option<i64>) {
        match skew {
            Some(skew) if self.was_skewed => {
                let direction = if skew < 0 { "behind" } else { "ahead of" };
                let error = anyhow!(
                    "the clock of the member at {endpoint} is {} s {direction} the archiver's, so a restore by time \
                     may be wrong by as much: synchronize the clocks",
                    skew.unsigned_abs() / 1000
                );
                self.status.report_failure(Reason::ClockSkew, &error);
            }
            Some(_) => {}
            None => self.status.clear(Reason::ClockSkew),
        }
        self.was_skewed = skew.is_some();
    }
}
