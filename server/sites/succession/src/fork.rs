//! Where a fork's log begins, and what the members of the old cluster and its standbys do about it.

use prost::Message;
use proto::{
    cairnpb::{Fork, History, Promote, SiteRole, SiteStatus, promote::Way},
    etcdserverpb::{AlarmRequest, InternalRaftRequest, RequestHeader},
    raftpb::{Entry, EntryType},
};

use crate::{Fence, Token, history};

/// A forced promotion skips this many revisions, which the old primary may have issued or still issue.
pub const SKIPPED_REVISIONS: i64 = 1_000_000_000;
/// The new log begins this far after the fork. A fenced cluster still logs elections and logins, and indexes must not
/// go back on its members. A simple token holds an index too, and a member waits for one that it has not reached.
const SKIPPED_ENTRIES: u64 = 1_000_000_000;
/// The log of a cluster has at most this many entries before it serves for the first time.
const MAX_STARTUP_ENTRIES: u64 = 64;
/// A cluster remembers this many of the forks that led to it.
pub const MAX_FORKS: usize = 16;

/// The index and term after which the new cluster's log begins.
pub fn log_start(fork: &Fork) -> (u64, u64) {
    (
        fork.index.saturating_add(SKIPPED_ENTRIES),
        fork.term.saturating_add(1),
    )
}

/// The first entry of the new log. It changes nothing, and has the new cluster's ID. A reader of the journal names the
/// last entry that it has, and the old primary names this one.
pub fn first_entry(fork: &Fork) -> Entry {
    let (index, term) = log_start(fork);
    let list_alarms = InternalRaftRequest {
        header: Some(RequestHeader {
            id: u64::from_str_radix(&fork.cluster_id, 16).unwrap_or_default(),
            ..RequestHeader::default()
        }),
        alarm: Some(AlarmRequest::default()),
        ..InternalRaftRequest::default()
    };
    Entry {
        r#type: Some(EntryType::EntryNormal as i32),
        term: Some(term),
        index: Some(index.saturating_add(1)),
        data: Some(list_alarms.encode_to_vec().into()),
    }
}

/// What the IDs of the new cluster and its members are derived from. Forks at different states get different IDs, so
/// their members can never form one cluster.
pub fn cluster_token(fork: &Fork) -> String {
    let Fork {
        site,
        source,
        index,
        is_forced,
        ..
    } = fork;
    let token = format!("{site}/{source}/{index}/{is_forced}");
    match fork.used_revision {
        0 => token,
        used => format!("{token}/{used}"),
    }
}

/// The new cluster's first revision.
pub fn first_revision(fork: &Fork) -> i64 {
    fork.revision
        .max(fork.used_revision)
        .saturating_add(if fork.is_forced { SKIPPED_REVISIONS } else { 0 })
}

/// The histories of the new cluster's first state. All members must compute the same, so the ID is that of the cluster.
/// One copy can be promoted by force twice, so such a cluster goes on in a history that it names at random.
pub fn first_histories(fork: &Fork) -> Vec<History> {
    let revision = first_revision(fork);
    let mut histories = vec![History {
        ids: vec![fork.cluster_id.clone()],
        index: 0,
        revision,
    }];
    if fork.is_forced {
        history::begin(&mut histories, first_entry(fork).index(), revision);
    }
    histories
}

/// The one of `forks` that has replaced the cluster of `own`. A cluster that was restored from a backup can have the ID
/// of its own ancestor. It has that fork in its data, and is not replaced by it.
pub fn find_successor<'a>(own: &SiteStatus, forks: &'a [Fork]) -> Option<&'a Fork> {
    forks
        .iter()
        .find(|fork| fork.source == own.cluster_id && !descends_from(own, fork))
}

/// Whether a member has the data of the cluster that a fork has made, or of a later one.
pub fn descends_from(own: &SiteStatus, fork: &Fork) -> bool {
    let mut forks = own.forks.iter();
    forks.any(|own| own.cluster_id == fork.cluster_id)
}

/// Whether a member has a copy of this cluster, or of a later one.
pub fn has_copy_of(own: &SiteStatus, cluster_id: &str) -> bool {
    let mut ancestors = own.forks.iter().map(|fork| &fork.cluster_id);
    let has_copy = own.role() == SiteRole::Standby && own.index > 0 && !own.has_returned;
    has_copy && (own.cluster_id == cluster_id || ancestors.any(|id| id == cluster_id))
}

/// The successor that `own` would replace by this promotion, if that is the return of a former primary.
///
/// A fenced cluster may have been down since its demotion, and then has no successor that it could check. So it abandons
/// whatever has followed from its own ID, which may have been promoted by force.
pub fn find_abandoned(own: &SiteStatus, request: &Promote) -> Option<Fork> {
    let successor = match own.role() {
        SiteRole::Fenced if request.without_claim => Fork {
            cluster_id: own.cluster_id.clone(),
            revision: own.revision,
            is_forced: true,
            ..Fork::default()
        },
        _ => own.successor.clone()?,
    };
    (request.way == Some(Way::Abandon(successor.cluster_id.clone()))).then_some(successor)
}

/// Decides between two primaries that no promotion connects, because one was restored or created again. An outdated
/// backup gives way. Otherwise the history that began at the higher revision stays, so revisions do not go back.
/// Returns the fork that supersedes `own`, at index 0.
pub fn yield_to(own: &SiteStatus, other: &SiteStatus) -> Option<Fork> {
    // Each must name the other, or a wrong endpoint would stop a cluster that has nothing to do with it. But the first
    // member that gives way raises the fence, and then `other` names no rival any more.
    let token = own.token.parse::<Token>();
    let is_fenced_for_it = token.is_ok_and(|token| token.fence == Fence::for_site(&other.site));
    let are_rivals =
        own.rival == other.cluster_id && (other.rival == own.cluster_id || is_fenced_for_it);
    let loses = other.role() == SiteRole::Primary
        && find_successor(other, &own.forks).is_none()
        && !is_outdated_backup(other, own)
        && (is_outdated_backup(own, other) || (are_rivals && start_of(own) < start_of(other)));
    loses.then(|| Fork {
        source: own.cluster_id.clone(),
        cluster_id: other.cluster_id.clone(),
        site: other.site.clone(),
        is_forced: true,
        used_revision: other.revision,
        ..Fork::default()
    })
}

/// The revision at which a cluster was last promoted or restored.
fn start_of(status: &SiteStatus) -> i64 {
    let promoted_at = status.forks.last().map_or(0, first_revision);
    let began_at = status
        .histories
        .last()
        .map_or(0, |history| history.revision);
    began_at.max(promoted_at)
}

/// Whether `own` was restored from a history that `other` has replaced. A restore from the history of `other` itself is
/// outdated unless it began above all of that history's revisions, and has taken writes.
fn is_outdated_backup(own: &SiteStatus, other: &SiteStatus) -> bool {
    let has_history = |ids: &[String]| {
        own.histories
            .iter()
            .any(|saved| history::is_same(ids, &saved.ids))
    };
    // The history of a promoted cluster has that cluster's ID.
    let has_replaced = |fork: &Fork| {
        has_history(&fork.source_history) || has_history(std::slice::from_ref(&fork.source))
    };
    let is_unused_or_behind = matches!(
        &own.histories[..],
        [.., _, restored] if restored.revision == own.revision || restored.revision <= other.revision
    );
    // A backup may be older than any ID. At its first start, it has more revisions than its log can have made.
    let is_unnamed_restore = own.histories.is_empty()
        && own.forks.is_empty()
        && own.index <= MAX_STARTUP_ENTRIES
        && own.revision.unsigned_abs() > own.index + 1;
    other.forks.iter().any(has_replaced)
        || (is_unnamed_restore && !other.histories.is_empty() && other.revision >= own.revision)
        || (is_unused_or_behind && has_history(history::ids(&other.histories)))
}

/// Whether a member has the history that a fork continues, as far as that is known.
pub fn has_source_of(own: &SiteStatus, fork: &Fork) -> bool {
    let is_unknown = own.histories.is_empty() || fork.source_history.is_empty();
    fork.index > 0
        && (is_unknown || history::is_same(history::ids(&own.histories), &fork.source_history))
}

/// Whether a member is a standby with a copy of a cluster that a promotion has made.
pub fn follows_promoted_cluster(own: &SiteStatus) -> bool {
    own.role() == SiteRole::Standby
        && own
            .forks
            .last()
            .is_some_and(|fork| fork.cluster_id == own.cluster_id)
}

/// Whether a member that is no standby has missed this promotion of its own site. One that serves has not.
pub fn has_missed(own: &SiteStatus, fork: &Fork) -> bool {
    let is_source = history::is_same(history::ids(&own.histories), &fork.source_history);
    let is_outdated = match &own.successor {
        Some(successor) => successor.cluster_id == fork.source || successor == fork,
        None => is_source && !own.has_leader,
    };
    is_outdated
        && fork.site == own.site
        && fork.members.iter().any(|member| member.name == own.member)
}

/// The promotion that has made the cluster of a member at its site.
pub fn own_promotion(status: &SiteStatus) -> Option<&Fork> {
    let is_own = |fork: &&Fork| fork.cluster_id == status.cluster_id && fork.site == status.site;
    status.forks.last().filter(is_own)
}

/// The promotion by which `neighbour`, which `own` still counts as a member, has replaced the cluster of `own`. A cluster
/// that it does not descend from was restored or created again. That gives way only to a later one that serves.
pub fn find_successor_beside<'a>(own: &SiteStatus, neighbour: &'a SiteStatus) -> Option<&'a Fork> {
    let fork = own_promotion(neighbour)
        .filter(|fork| !descends_from(own, fork) && fork.cluster_id != own.cluster_id)?;
    let continues_own =
        |fork: &Fork| history::is_same(history::ids(&own.histories), &fork.source_history);
    let serves = neighbour.role() == SiteRole::Primary && neighbour.has_leader;
    (neighbour.forks.iter().any(continues_own) || (serves && start_of(own) <= first_revision(fork)))
        .then_some(fork)
}

/// Whether two forks are attempts of the same standby. Sites may have the same name by mistake, but no peer URL.
pub fn is_same_standby(first: &Fork, second: &Fork) -> bool {
    let urls = |fork: &Fork| -> Vec<String> {
        let members = fork.members.iter();
        members
            .flat_map(|member| member.peer_urls.clone())
            .collect()
    };
    let second_urls = urls(second);
    first.site == second.site && urls(first).iter().any(|url| second_urls.contains(url))
}

/// How a member's data relates to a fork of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It is the state at the fork.
    Equal,
    /// The new cluster has all of it, and more.
    Behind,
    /// It has writes that the new cluster lacks.
    Ahead,
}

/// Compares a member's data with a fork. In one history, equal revisions mean equal keys.
pub fn relate(own: &SiteStatus, digest: u32, fork: &Fork) -> Relation {
    if !has_source_of(own, fork) {
        Relation::Ahead
    } else if (own.revision, digest) == (fork.revision, fork.digest) {
        Relation::Equal
    } else if own.index < fork.index && own.revision <= fork.revision {
        Relation::Behind
    } else {
        Relation::Ahead
    }
}

#[cfg(test)]
mod tests {
    use proto::cairnpb::FirstMember;

    use super::*;

    fn fork() -> Fork {
        Fork {
            source: "a".into(),
            cluster_id: "b".into(),
            site: "west".into(),
            index: 70,
            term: 3,
            revision: 40,
            digest: 5,
            ..Fork::default()
        }
    }

    #[test]
    fn first_entry_never_changes() {
        // Two sites compute it, which may run different releases.
        let entry = first_entry(&fork());
        assert_eq!((entry.index(), entry.term()), (1_000_000_071, 4));
        assert_eq!(entry.data(), b"\x52\x00\xa2\x06\x02\x08\x0b");
        assert_eq!(cluster_token(&fork()), "west/a/70/false");
    }

    #[test]
    fn two_forced_promotions_of_one_state_have_different_histories() {
        let fork = Fork {
            is_forced: true,
            ..fork()
        };
        let [first, second] = [1, 2].map(|id| {
            let mut histories = first_histories(&fork);
            history::name(&mut histories, id);
            histories
        });
        let index = first_entry(&fork).index();
        assert!(!history::may_replace(&second, &first, index + 1));

        // A stored copy may have one history, with both IDs.
        let mut copy = first[..1].to_vec();
        assert!(history::may_replace(&first, &copy, index));
        history::name(&mut copy, 1);
        assert!(history::may_replace(&first, &copy, index + 1));
    }

    #[test]
    fn data_is_equal_behind_or_ahead() {
        for (index, revision, digest, expected) in [
            // Entries after the fence change nothing.
            (75, 40, 5, Relation::Equal),
            (68, 40, 5, Relation::Equal),
            (60, 39, 5, Relation::Behind),
            // A lease was granted before the fork, or after it.
            (69, 40, 6, Relation::Behind),
            (71, 40, 6, Relation::Ahead),
            (71, 41, 5, Relation::Ahead),
        ] {
            let own = SiteStatus {
                index,
                revision,
                ..SiteStatus::default()
            };
            assert_eq!(relate(&own, digest, &fork()), expected, "{index}");
        }
    }

    #[test]
    fn descendant_with_the_id_of_its_ancestor_is_not_replaced() {
        let forks = [fork()];
        let mut own = SiteStatus {
            cluster_id: "a".into(),
            ..SiteStatus::default()
        };
        assert_eq!(find_successor(&own, &forks), Some(&forks[0]));
        own.forks = forks.to_vec();
        assert_eq!(find_successor(&own, &forks), None);
    }

    #[test]
    fn data_of_another_history_is_never_behind() {
        let fork = Fork {
            source_history: vec!["1".into()],
            ..fork()
        };
        for (id, expected) in [(1, Relation::Behind), (2, Relation::Ahead)] {
            let mut own = SiteStatus::default();
            history::name(&mut own.histories, id);
            assert_eq!(relate(&own, 0, &fork), expected);
        }
    }

    #[test]
    fn older_history_yields_only_to_a_primary_that_names_it() {
        let primary = |cluster_id: &str, rival: &str, forks| SiteStatus {
            cluster_id: cluster_id.into(),
            rival: rival.into(),
            forks,
            ..SiteStatus::default()
        };
        let (empty, promoted) = (primary("c", "b", vec![]), primary("b", "c", vec![fork()]));
        assert_eq!(yield_to(&empty, &promoted).unwrap().cluster_id, "b");
        assert_eq!(yield_to(&promoted, &empty), None);
        assert_eq!(yield_to(&empty, &primary("b", "", vec![fork()])), None);
        assert_eq!(yield_to(&empty, &primary("b", "c", vec![])), None);

        let mut winner = primary("b", "", vec![fork()]);
        winner.site = "west".into();
        for (successor, yields) in [("west", true), ("north", false)] {
            let token = Token {
                cluster_id: "c".into(),
                revision: 1,
                digest: 0,
                fence: Fence::for_site(successor),
            };
            let fenced = SiteStatus {
                token: token.to_string(),
                ..empty.clone()
            };
            assert_eq!(yield_to(&fenced, &winner).is_some(), yields);
        }
    }

    #[test]
    fn backup_stays_only_if_it_is_ahead_of_its_original_and_in_use() {
        let mut original = SiteStatus {
            cluster_id: "a".into(),
            rival: "c".into(),
            revision: 22,
            ..SiteStatus::default()
        };
        history::name(&mut original.histories, 0xa);
        let successor = SiteStatus {
            forks: vec![fork()],
            histories: Vec::new(),
            ..original.clone()
        };
        for (began_at, revision, stays) in [(2, 30, false), (1000, 1000, false), (1000, 1001, true)]
        {
            let mut backup = SiteStatus {
                cluster_id: "c".into(),
                rival: "a".into(),
                revision,
                ..original.clone()
            };
            history::begin(&mut backup.histories, 0, began_at);
            assert_eq!(yield_to(&backup, &original).is_none(), stays);
            assert_eq!(yield_to(&original, &backup).is_some(), stays);
            assert!(yield_to(&backup, &successor).is_some());
            assert_eq!(yield_to(&successor, &backup), None);
        }
    }

    #[test]
    fn restore_without_an_id_yields_only_at_its_start_and_to_more_data() {
        let mut other = SiteStatus {
            cluster_id: "a".into(),
            revision: 500,
            ..SiteStatus::default()
        };
        history::name(&mut other.histories, 1);
        for (index, revision, yields) in [
            (3, 400, true),
            (3, 600, false),
            (100, 400, false),
            (0, 1, false),
            (9, 5, false),
        ] {
            let own = SiteStatus {
                cluster_id: "b".into(),
                index,
                revision,
                ..SiteStatus::default()
            };
            assert_eq!(
                yield_to(&own, &other).is_some(),
                yields,
                "{index} {revision}"
            );
            assert_eq!(yield_to(&other, &own), None);
        }
    }

    #[test]
    fn restore_yields_to_a_neighbour_only_if_that_serves_and_is_later() {
        let neighbour = |has_leader| SiteStatus {
            site: "west".into(),
            cluster_id: "b".into(),
            has_leader,
            forks: vec![Fork {
                source_history: vec!["1".into()],
                ..fork()
            }],
            ..SiteStatus::default()
        };
        let mut own = SiteStatus {
            cluster_id: "a".into(),
            ..SiteStatus::default()
        };
        history::name(&mut own.histories, 1);
        assert!(find_successor_beside(&own, &neighbour(false)).is_some());

        for (revision, has_leader, yields) in
            [(30, true, true), (30, false, false), (1000, true, false)]
        {
            let mut restore = own.clone();
            history::begin(&mut restore.histories, 0, revision);
            assert_eq!(
                find_successor_beside(&restore, &neighbour(has_leader)).is_some(),
                yields
            );
            restore.forks = vec![fork()];
            assert_eq!(
                find_successor_beside(&restore, &neighbour(has_leader)),
                None
            );
        }
    }

    #[test]
    fn standbys_with_one_name_differ_by_their_members() {
        let with_url = |url: &str| Fork {
            members: vec![FirstMember {
                name: "m1".into(),
                peer_urls: vec![url.into()],
            }],
            ..fork()
        };
        assert!(is_same_standby(&with_url("x"), &with_url("x")));
        assert!(!is_same_standby(&with_url("x"), &with_url("y")));
    }
}
