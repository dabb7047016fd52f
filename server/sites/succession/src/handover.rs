//! The one check before a planned fence. The status prints its obstacles, and a switchover and a demotion refuse on
//! them, so a green status and a command that works cannot differ.

use proto::cairnpb::{SiteRole, SiteStatus};

use crate::{agreement::majority, text::MAX_LAG_MILLIS};

/// The name of the feed that reads the primary's journal.
pub const JOURNAL: &str = "journal";
/// A switchover needs members that lag less. An idle primary confirms its last entry once a second.
const MAX_SWITCHOVER_LAG_MILLIS: i64 = 3000;

/// A planned change of roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// `cairn standby switchover`, which pauses writes only briefly.
    Switchover,
    /// `cairn standby demote`, and then `promote` with its token.
    TwoSteps,
}

impl Handover {
    /// The way that the settings of a standby's members allow.
    pub fn of(standby: &[&SiteStatus]) -> Self {
        if standby
            .iter()
            .any(|own| own.feed == JOURNAL && own.delay_millis == 0)
        {
            Self::Switchover
        } else {
            Self::TwoSteps
        }
    }

    /// Why the members of `primary` cannot hand over to the site `successor`. Of that site, the members in `standby`
    /// have answered, and `absent` more have not. A site without any answer is not judged.
    pub fn find_obstacles(
        self,
        primary: &[&SiteStatus],
        successor: &str,
        standby: &[&SiteStatus],
        absent: usize,
    ) -> Vec<String> {
        let describe = |status: &SiteStatus, text: &str| format!("member {} {text}", status.member);
        let blocked = primary
            .iter()
            .chain(standby)
            .filter(|own| own.blocks_handover);
        let mut obstacles: Vec<String> = find_missing_setting(primary).into_iter().collect();
        obstacles.extend(blocked.map(|own| describe(own, &format!("reports: {}", own.obstacle))));
        if let Some(other) = standby.iter().find(|other| other.site != successor) {
            let name = &other.site;
            obstacles.push(format!(
                "the other site has the name {name:?}, and not {successor:?}"
            ));
        }

        let unready = standby
            .iter()
            .filter_map(|own| Some(describe(own, &self.find_lack(own, primary)?)));
        let unready: Vec<String> = unready.collect();
        let size = standby.len() + absent;
        if !standby.is_empty() && standby.len() - unready.len() < majority(size) {
            obstacles.extend(unready);
            obstacles.extend(
                (absent > 0).then(|| {
                    format!("{absent} of the {size} members of the standby do not answer")
                }),
            );
        }
        obstacles
    }

    /// Why a member would not have the primary's last state in time, or has no proof that its copy is right.
    fn find_lack(self, own: &SiteStatus, primary: &[&SiteStatus]) -> Option<String> {
        let is_switchover = self == Self::Switchover;
        let (lag, limit) = match self {
            Self::Switchover => (own.lag_millis, MAX_SWITCHOVER_LAG_MILLIS),
            Self::TwoSteps => (
                own.lag_millis.saturating_sub(own.delay_millis),
                MAX_LAG_MILLIS,
            ),
        };
        let is_source = |primary: &&SiteStatus| primary.cluster_id == own.cluster_id;
        Some(match () {
            () if own.role() != SiteRole::Standby => "is no standby".to_owned(),
            () if own.differs => "has another hash than the primary".to_owned(),
            () if own.is_loading || own.index == 0 => "is loading a copy".to_owned(),
            () if !primary.is_empty() && !primary.iter().any(is_source) => {
                format!("follows cluster {}", own.cluster_id)
            }
            () if own.feed.is_empty() || own.needs_rejoin == Some(true) => {
                format!("does not follow the primary: {}", own.problem)
            }
            () if is_switchover && own.feed != JOURNAL => "reads only the archive".to_owned(),
            () if lag > limit => format!("is {:.1} s behind", lag as f64 / 1000.0),
            () if is_switchover && own.compared_revision == 0 => {
                "has not compared its hash yet".to_owned()
            }
            () => return None,
        })
    }
}

/// Describes a member of a primary that could not ask for its successor. After a forced promotion it would accept writes.
pub fn find_missing_setting(primary: &[&SiteStatus]) -> Option<String> {
    let named = primary.iter().find(|own| !own.site.is_empty());
    let has_remote = primary.iter().any(|own| own.knows_other_site == Some(true));
    primary.iter().find_map(|own| {
        let lack = match named {
            Some(named) if own.site != named.site => format!("lacks --cairn-site={}", named.site),
            Some(_) if has_remote && own.knows_other_site == Some(false) => "lacks --cairn-remote".to_owned(),
            Some(_) => return None,
            None => "lacks --cairn-site".to_owned(),
        };
        Some(format!(
            "member {} of the primary {lack}, so it would not notice a successor. Restart it with the name of its site, \
             and the endpoints or the archive of the other",
            own.member
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_stops_the_handovers_that_it_would_fail() {
        type Fault = fn(&mut SiteStatus, &mut SiteStatus);
        // A fault of one member of the primary, or of most of the standby. Then whether each way still works.
        let cases: [(Fault, [bool; 2]); 16] = [
            (|_, _| {}, [true, true]),
            (
                |_, west| west.obstacle = "the archiver is silent".into(),
                [true, true],
            ),
            (|_, west| west.needs_rejoin = Some(true), [false, false]),
            (|_, west| west.lag_millis = 5000, [false, true]),
            (|_, west| west.feed = "archive".into(), [false, true]),
            (|_, west| west.compared_revision = 0, [false, true]),
            (
                |_, west| (west.lag_millis, west.delay_millis) = (90_000, 90_000),
                [false, true],
            ),
            (|_, west| west.lag_millis = 90_000, [false, false]),
            (|_, west| west.site = "wset".into(), [false, false]),
            (|_, west| west.cluster_id = "b".into(), [false, false]),
            (|_, west| west.differs = true, [false, false]),
            (|_, west| west.feed.clear(), [false, false]),
            (|_, west| west.blocks_handover = true, [false, false]),
            (
                |_, west| west.set_role(SiteRole::Superseded),
                [false, false],
            ),
            (|east, _| east.site.clear(), [false, false]),
            (
                |east, _| east.knows_other_site = Some(false),
                [false, false],
            ),
        ];
        let east = SiteStatus {
            site: "east".into(),
            cluster_id: "a".into(),
            index: 7,
            knows_other_site: Some(true),
            ..SiteStatus::default()
        };
        let west = SiteStatus {
            site: "west".into(),
            role: SiteRole::Standby.into(),
            feed: JOURNAL.into(),
            compared_revision: 1,
            ..east.clone()
        };
        for (number, (fault, expected)) in cases.into_iter().enumerate() {
            let (mut first, mut most) = (east.clone(), west.clone());
            fault(&mut first, &mut most);
            let works = [Handover::Switchover, Handover::TwoSteps].map(|way| {
                way.find_obstacles(&[&first, &east], "west", &[&most, &most, &west], 0)
                    .is_empty()
            });
            assert_eq!(works, expected, "case {number}");
        }

        let works = |standby, absent| {
            Handover::TwoSteps
                .find_obstacles(&[&east], "west", standby, absent)
                .is_empty()
        };
        let both = [&west, &west];
        assert!(works(&both, 1) && !works(&both[..1], 2) && works(&[], 3));
    }
}
