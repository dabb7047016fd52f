//! How the members of a new cluster agree to replace an old one, in a migration and in a promotion.
//!
//! They run no raft yet. All have one list of members, and a member's durable ballot counts only for that list. The new
//! cluster may serve if most of them are for it, and never can if half of them are against it.

use std::collections::{BTreeMap, BTreeSet};

use proto::cairnpb::FirstMember;

/// The peer URLs of the new cluster's members, by name.
pub type Roll = BTreeMap<String, Vec<String>>;

/// A member's part in one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ballot {
    /// It does not answer, or may still go either way.
    Open,
    /// It is ready to serve, and objects to lifting the fence.
    For,
    /// It will never serve the state of this attempt.
    Against,
    /// It is a member of the new cluster already, which proves a majority.
    Serves,
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The new cluster serves, and the fence stays forever.
    Committed,
    /// The new cluster never serves the state of this attempt, so its fence may be lifted.
    Aborted,
}

/// The fewest of so many members that can form their cluster.
pub fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// The outcome of an attempt, if the ballots of all members on the list decide it.
pub fn decide(ballots: impl IntoIterator<Item = Ballot>) -> Option<Outcome> {
    let ballots: Vec<Ballot> = ballots.into_iter().collect();
    let count = |wanted| ballots.iter().filter(|ballot| **ballot == wanted).count();
    let (needed, against) = (majority(ballots.len()), count(Ballot::Against));
    if ballots.contains(&Ballot::Serves) || count(Ballot::For) >= needed {
        Some(Outcome::Committed)
    } else {
        (against > 0 && ballots.len() - against < needed).then_some(Outcome::Aborted)
    }
}

/// The list of a standby's member.
pub fn roll_of(members: &[FirstMember]) -> Roll {
    let entry = |member: &FirstMember| (member.name.clone(), member.peer_urls.clone());
    members.iter().map(entry).collect()
}

/// Checks that these members, each with its own list, would form one cluster. One that is not on its own list forms none.
///
/// # Errors
/// Two that would not, and the remedy.
pub fn check_one_cluster(members: &[(&str, Roll)]) -> Result<(), String> {
    let urls_in = |roll: &Roll, name: &str| -> Option<BTreeSet<String>> {
        Some(roll.get(name)?.iter().cloned().collect())
    };
    let listed = || {
        members
            .iter()
            .filter(|(name, roll)| roll.contains_key(*name))
    };
    for (name, own) in listed() {
        if let Some((other, _)) =
            listed().find(|(_, roll)| urls_in(roll, name) != urls_in(own, name))
        {
            return Err(format!(
                "member {other} would form a cluster without member {name}: give all members the same --initial-cluster"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Ballot::*, *};

    #[test]
    fn most_members_commit_and_half_of_them_abort() {
        for (ballots, outcome) in [
            (&[][..], None),
            (&[For], Some(Outcome::Committed)),
            (&[For, Open], None),
            (&[For, Against], Some(Outcome::Aborted)),
            (&[For, Against, Open], None),
            (&[For, For, Against], Some(Outcome::Committed)),
            (&[Open, Against, Against], Some(Outcome::Aborted)),
            (&[Serves, Open, Open], Some(Outcome::Committed)),
        ] {
            assert_eq!(decide(ballots.iter().copied()), outcome, "{ballots:?}");
        }
    }

    #[test]
    fn member_must_be_on_the_lists_of_the_others() {
        // Each entry has one letter for the name, and one for the URL.
        let roll = |entries: &str| -> Roll {
            let entry = |entry: &str| (entry[..1].to_owned(), vec![entry[1..].to_owned()]);
            entries.split_whitespace().map(entry).collect()
        };
        for (first, second, is_one) in [
            (("a", "aa bb"), ("b", "aa bb"), true),
            (("a", "aa"), ("b", "bb"), false),
            (("a", "aa"), ("b", "aa bb"), false),
            (("a", "aa"), ("a", "ab"), false),
            // A learner, and a member that reports no list.
            (("a", "aa"), ("b", "aa"), true),
            (("a", "aa"), ("b", ""), true),
        ] {
            let members = [first, second].map(|(name, entries)| (name, roll(entries)));
            assert_eq!(check_one_cluster(&members).is_ok(), is_one, "{members:?}");
        }
    }
}
