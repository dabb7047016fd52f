//! The words in which the command line, the console and the operator describe a site.

use proto::cairnpb::{Fork, SiteRole, SiteStatus};

use crate::fork::has_source_of;

/// A standby is late if it lags this much more than its delay. The archive alone is about ten seconds behind.
pub(crate) const MAX_LAG_MILLIS: i64 = 60_000;

/// The member's role, as one lowercase word.
pub fn role_name(status: &SiteStatus) -> String {
    status.role().as_str_name().to_lowercase()
}

/// A standby's lag in seconds and entries; empty for other members.
pub fn describe_lag(status: &SiteStatus) -> String {
    if status.role() != SiteRole::Standby || status.index == 0 {
        return String::new();
    }
    let seconds = status.lag_millis as f64 / 1000.0;
    let at_least = if status.current_at == 0 { "over " } else { "" };
    format!("{at_least}{seconds:.1} s, {} entries", status.lag_entries)
}

/// What becomes of a member that a promotion of its own site has left behind.
pub fn describe_own_successor(fork: &Fork) -> String {
    format!(
        "other members of this site have become cluster {}. Unless this member joins by itself, save what you need of \
         its data, delete that, and add it to that cluster",
        fork.cluster_id
    )
}

/// Why a member does not do what its role promises. The text changes only with the cause.
pub fn find_problem(status: &SiteStatus) -> Option<String> {
    if let Some(fork) = status.successor.as_ref().filter(|_| !status.is_loading) {
        let Fork {
            site,
            revision,
            cluster_id,
            ..
        } = fork;
        if *site == status.site {
            return Some(describe_own_successor(fork));
        }
        let state = match status.revision {
            _ if !has_source_of(status, fork) => {
                "with another history. Save what you need of this one".to_owned()
            }
            own if own <= *revision => {
                format!(
                    "at revision {revision}, and this member has no later write. Look at the other members"
                )
            }
            own => format!(
                "at revision {revision}, and this member has revision {own}. List the lost writes with \"cairn history \
                 --prefix '' --from {revision}\""
            ),
        };
        // A promotion names only the ID, which a restore with the same flags has too.
        let restore = if fork.index > 0 && !has_source_of(status, fork) {
            ". If this is a restore that should serve, it has the ID of an earlier cluster: restore it again with a new \
             --initial-cluster-token"
        } else {
            ""
        };
        return Some(format!(
            "site {site} has replaced this cluster {state}, and then run 'cairn standby rejoin' here. If {site} is gone, \
             run 'cairn standby promote --abandon {cluster_id}' here{restore}"
        ));
    }
    let problem = match status.role() {
        SiteRole::Primary if !status.has_leader => "it has no leader",
        SiteRole::Fenced => {
            return Some(format!(
                "it is fenced, and waits for its successor. The token is {}",
                status.token
            ));
        }
        SiteRole::Standby if status.differs => "its hash differs from the primary's",
        _ if status.is_loading => "it is loading a copy",
        SiteRole::Standby if !status.problem.is_empty() => &status.problem,
        SiteRole::Standby if status.index == 0 => "it has no copy yet",
        SiteRole::Standby if status.feed.is_empty() => "it has no feed yet",
        SiteRole::Standby
            if status.lag_millis.saturating_sub(status.delay_millis) > MAX_LAG_MILLIS =>
        {
            "it is more than a minute behind"
        }
        _ if status.obstacle.is_empty() => return None,
        _ => &status.obstacle,
    };
    Some(problem.to_owned())
}

/// Why a site does not go back to its own data while `member` has a copy of its successor.
pub fn describe_newer_copy(member: &str) -> String {
    format!(
        "member {member} has a newer copy, which lacks the lost writes of the others. Save those, run 'cairn standby \
         rejoin' here, and repeat this command. To serve the older data instead, stop {member} first"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_standby_has_no_problem() {
        let current = SiteStatus {
            role: SiteRole::Standby.into(),
            index: 7,
            feed: "archive".into(),
            lag_millis: 3_610_000,
            delay_millis: 3_600_000,
            ..SiteStatus::default()
        };
        assert_eq!(find_problem(&current), None);
        let changes: [fn(&mut SiteStatus); 7] = [
            |status| status.obstacle = "the quota is too small".into(),
            |status| status.differs = true,
            |status| status.is_loading = true,
            |status| status.index = 0,
            |status| status.feed.clear(),
            |status| status.delay_millis = 0,
            |status| status.problem = "the primary does not answer".into(),
        ];
        for change in changes {
            let mut status = current.clone();
            change(&mut status);
            assert!(find_problem(&status).is_some(), "{status:?}");
        }
    }
}
