//! Compares the clocks of the members, and chooses the member that supplies the timestamps of archived entries. All
//! members have the same entries, but a stopped or partitioned member records no timestamps, and a clock can be wrong.

use std::time::Duration;

use anyhow::anyhow;
use archive::timeline::RESOLUTION_MS;
use client::{JournalStream, Member, Members};
use contract::backup::Reason;
use futures::future::join_all;
use proto::cairnpb::{Moment, Position};
use tokio::time::{Instant, timeout};

use super::{now, pending::EntryBuffer, status::Status};

/// Clocks agree if they differ by at most this many milliseconds. A member's last moment can be a second old.
const MAX_SKEW_MS: i64 = 3_000;
/// How long a member may take for one step of a comparison.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the clocks are compared while the times of the followed member differ from this machine's clock.
const COMPARE_EVERY: Duration = Duration::from_secs(10);

/// The members that reported a time, each with its offset: the milliseconds by which it is ahead of this machine. A
/// member without a quorum seems to be behind, because it reports the last time at which it had all writes.
pub(super) struct Clocks(Vec<(Member, i64)>);

impl Clocks {
    /// Asks all members for their time. Members that do not respond are left out.
    pub async fn read(members: &Members) -> Self {
        let read_offset = async |member: Member| {
            let opened = timeout(PROBE_TIMEOUT, members.open_journal_at(&member, None)).await;
            let moment = opened.ok()?.ok()?.opening_moment()?;
            Some((member, moment.until.saturating_sub(now())))
        };
        let offsets = join_all(members.current().await.into_iter().map(read_offset)).await;
        Self(offsets.into_iter().flatten().collect())
    }

    /// The milliseconds by which the cluster's time is ahead of this machine's, or `None` if the two agree.
    pub fn skew(&self) -> Option<i64> {
        Some(self.median()).filter(|offset| !is_within_skew(*offset, 0))
    }

    /// The median offset of the members. With an even number of members, this machine (offset 0) breaks the tie.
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

fn is_within_skew(one_ms: i64, other_ms: i64) -> bool {
    one_ms.abs_diff(other_ms) <= MAX_SKEW_MS.unsigned_abs()
}

/// The milliseconds from the end of `last` to the start of `next`, or the milliseconds by which the clock went back.
fn gap_ms(last: &Moment, next: &Moment) -> i64 {
    let uncovered_ms = next.since.saturating_sub(last.until);
    let went_back_ms = last.until.saturating_sub(next.until);
    uncovered_ms.max(went_back_ms).max(0)
}

/// Checks each moment (a log index with its time) for a gap or a wrong clock before the moment is archived.
pub(super) struct ClockChecker {
    members: Members,
    status: Status,
    /// The last archived moment when the clocks were last compared. All members may have the same gap after it, so that
    /// gap is examined only once.
    last_examined_moment: Option<Moment>,
    /// When the clocks were last compared. `None` while the followed member's times agree with this machine's.
    compared_at: Option<Instant>,
    /// Whether the last comparison found a skew. Only two in a row are reported: one can be wrong on a busy machine.
    was_skewed: bool,
}

impl ClockChecker {
    pub fn new(members: Members, status: Status) -> Self {
        Self {
            members,
            status,
            last_examined_moment: None,
            compared_at: None,
            was_skewed: false,
        }
    }

    /// Returns the journal of another member if that member has a shorter gap or a more correct clock than the followed
    /// member at `endpoint`. `next` is the moment that the followed member has just sent.
    pub async fn find_better_journal(
        &mut self,
        endpoint: &str,
        pending: &EntryBuffer,
        next: &Moment,
    ) -> Option<JournalStream> {
        let last = pending.last_moment();
        let followed_gap_ms = last.map_or(0, |last| gap_ms(&last, next));
        let has_new_gap = followed_gap_ms > RESOLUTION_MS && self.last_examined_moment != last;
        // Old entries have old timestamps, so a late timestamp alone does not prove that the member's clock is wrong.
        let is_on_time = is_within_skew(next.until, now());
        if is_on_time {
            self.compared_at = None;
            self.report_skew(endpoint, None);
        }
        let is_recent = |time: Instant| time.elapsed() < COMPARE_EVERY;
        let was_compared_recently = self.compared_at.is_some_and(is_recent);
        if !has_new_gap && (is_on_time || was_compared_recently) {
            return None;
        }

        let clocks = Clocks::read(&self.members).await;
        self.last_examined_moment = last;
        self.compared_at = Some(Instant::now());
        let median = clocks.median();
        let offset = clocks.offset_of(endpoint);
        let is_clock_wrong = offset.is_some_and(|offset| !is_within_skew(offset, median));
        if has_new_gap || is_clock_wrong {
            // Among the other members with a correct clock, find the one with the shortest gap.
            let others = clocks.0.iter().filter(|(member, offset)| {
                member.endpoint != endpoint && is_within_skew(*offset, median)
            });
            let measurements = others.map(async |(member, _)| {
                let gap = self.measure_gap(member, pending.timestamped_entry, last);
                Some((timeout(PROBE_TIMEOUT, gap).await.ok()??, member))
            });
            let gaps = join_all(measurements).await.into_iter().flatten();
            // Unless the clock is wrong, switch only if the gap disappears or becomes measurably shorter.
            if let Some((best_gap_ms, member)) = gaps.min_by_key(|(gap, _)| *gap)
                && (is_clock_wrong
                    || best_gap_ms <= RESOLUTION_MS.max(followed_gap_ms - RESOLUTION_MS))
                && let Ok(better_journal) = self
                    .members
                    .open_journal_at(member, Some(pending.timestamped_entry))
                    .await
            {
                return Some(better_journal);
            }
        }
        self.report_skew(
            endpoint,
            offset.filter(|offset| !is_within_skew(*offset, 0)),
        );
        None
    }

    /// The gap in milliseconds from `last` to the next moment of `member`. `timestamped_entry` is the log entry of
    /// `last`.
    async fn measure_gap(
        &self,
        member: &Member,
        timestamped_entry: Position,
        last: Option<Moment>,
    ) -> Option<i64> {
        let Some(last) = last else {
            return Some(0);
        };
        let opened = self
            .members
            .open_journal_at(member, Some(timestamped_entry))
            .await;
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

    /// Reports a skew in milliseconds when it is seen twice in a row. `None` clears the report.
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
            // A single measurement can be wrong on a busy machine, so wait for a second one.
            Some(_) => {}
            None => self.status.clear(Reason::ClockSkew),
        }
        self.was_skewed = skew.is_some();
    }
}
