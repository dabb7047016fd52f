//! Test restores: an earlier base and the log after it must produce the state of a later base. The live cluster is no
//! reference, because it compacts the revisions to compare.

use anyhow::ensure;
use archive::{
    Archive, Base, Cause, Coverage, Gap, Listing, Mark, Verification,
    plan::{self, Plan, Stop},
};
use aws_lc_rs::digest;
use mvcc::Family;
use process::format_error;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{
    moment::{self, RestoreSource},
    newest, now, print_line,
    progress::with_progress,
    replay::{DamagedBase, Replayed, replay},
    rows::{AUTH_FAMILIES, visit_rows, with_full_ttl},
    scratch::Scratch,
};

/// Checksums of the parts of a state, each with its name.
type Checksums = [(&'static str, Vec<u8>); 4];

/// `cairn backup verify`: verifies the newest base of a history, or all of them, then the log after the newest.
///
/// # Errors
/// A verification failed, or could not be run.
pub(super) async fn verify_history(
    archive: &Archive,
    history: &str,
    all: bool,
    scratch: &Scratch,
    json: bool,
) -> anyhow::Result<()> {
    let listing = newest::select(archive, &archive.list_all().await?, history)?.clone();
    let mut verifier = HistoryVerifier {
        archive,
        scratch,
        newest_base_index: listing.bases.last().map_or(0, |base| base.name.index),
        listing,
        all,
        json,
        problems: Vec::new(),
    };

    verifier.check_manifests();
    verifier.unmark_repaired().await?;
    // Before the results are replaced: they show that a log once led to a base.
    let gaps = Coverage::of(&verifier.listing).gaps;
    verifier.verify_bases().await?;
    verifier.verify_log_tails().await?;
    verifier.report_gaps(gaps);

    let mut problems = verifier.problems;
    problems.dedup();
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    ensure!(
        !verifier.listing.bases.is_empty(),
        "{}",
        plan::Unreachable::NoBase
    );
    Ok(())
}

/// One run of `cairn backup verify`.
struct HistoryVerifier<'a> {
    archive: &'a Archive,
    scratch: &'a Scratch,
    listing: Listing,
    newest_base_index: u64,
    /// Whether all bases are verified, or only the newest.
    all: bool,
    json: bool,
    problems: Vec<String>,
}

impl HistoryVerifier<'_> {
    fn check_manifests(&mut self) {
        for name in &self.listing.damaged {
            if self.all || name.index >= self.newest_base_index {
                self.problems
                    .push(format!("the manifest of the base {name} is damaged"));
            }
        }
    }

    /// Removes the marks of the objects that are intact again.
    async fn unmark_repaired(&mut self) -> anyhow::Result<()> {
        let marks = self.listing.marks.clone();
        let still_damaged = find_damaged(self.archive, &self.listing, marks).await?;
        let is_repaired = |mark: &mut Mark| !still_damaged.contains(mark);
        let repaired: Vec<Mark> = self.listing.marks.extract_if(.., is_repaired).collect();
        let id = self.listing.history.id;
        warn_if_unrecorded(self.archive.remove_marks(id, &repaired).await);
        Ok(())
    }

    async fn verify_bases(&mut self) -> anyhow::Result<()> {
        let id = self.listing.history.id;
        let count = self.listing.bases.len();
        let first = if self.all { 0 } else { count.saturating_sub(1) };
        for position in first..count {
            let base = &self.listing.bases[position];
            let name = base.name;
            let (result, damaged) =
                verify_base(self.archive, &self.listing, base, self.scratch).await?;
            self.mark_damaged(damaged).await;

            // An earlier comparison is the evidence that a log led to this base, which is lost now.
            let recorded = self.listing.bases[position].verification.as_ref();
            let hides_loss = result.problem.is_none()
                && result.from_index.is_none()
                && recorded.is_some_and(|earlier| {
                    earlier.problem.is_none() && earlier.from_index.is_some()
                });
            if self.may_record() && !hides_loss {
                warn_if_unrecorded(self.archive.put_verification(id, name, &result).await);
            }

            let text = match (&result.problem, result.from_index) {
                (Some(_), _) => "FAILED".to_owned(),
                (None, Some(from)) => {
                    format!("equals the base at index {from} with the log behind it")
                }
                (None, None) => {
                    "can be restored; no log leads to it, so nothing was compared".to_owned()
                }
            };
            self.print(
json!({ "history": id, "index": name.index, "fromIndex": result.from_index, "problem": result.problem }),
format!("The base at index {} {text}", name.index),
);
            self.problems.extend(result.problem.clone());
            self.listing.bases[position].verification = Some(result);
        }
        Ok(())
    }

    /// Replays the log after the last base of each stretch, which leads to no base.
    async fn verify_log_tails(&mut self) -> anyhow::Result<()> {
        let tails: Vec<RestoreSource> = moment::stretch_ends(&self.listing).collect();
        for tail in tails {
            let Some(last) = tail.objects.last().map(|log| log.last.index) else {
                continue;
            };
            let base_index = tail.base.name.index;
            if !self.all && base_index != self.newest_base_index {
                continue;
            }

            match replay(self.archive, &tail, self.scratch, None).await {
Ok(_) => self.print(
json!({ "history": self.listing.history.id, "lastIndex": last }),
format!("The log behind the base at index {base_index} can be applied, up to index {last}"),
),
Err(error) if is_damage(&error) => {
let logs = tail.objects.iter().copied().map(Mark::Log).collect();
let damaged = find_damaged(self.archive, &self.listing, logs).await?;
self.mark_damaged(damaged).await;
self.problems.push(format_error(&error));
}
Err(error) => return Err(error),
}
        }
        Ok(())
    }

    fn report_gaps(&mut self, mut gaps: Vec<Gap>) {
        let id = self.listing.history.id;
        gaps.retain(|gap| self.all || gap.next.is_none_or(|next| next >= self.newest_base_index));
        for gap in gaps {
            let from = plan::format_time(gap.from);
            let to = plan::format_time(gap.to);
            self.print(
json!({ "history": id, "gap": { "from": from, "to": to, "cause": gap.cause.to_string() } }),
format!("There is a gap {gap}"),
);
            // A gap that a later base has closed does not concern the newest moment.
            if gap.cause != Cause::Untimed && (self.all || gap.next.is_none()) {
                self.problems.push(gap.cause.to_string());
            }
        }
    }

    async fn mark_damaged(&mut self, damaged: Vec<Mark>) {
        for mark in damaged {
            if self.may_record() && !self.listing.marks.contains(&mark) {
                warn_if_unrecorded(self.archive.put_mark(self.listing.history.id, mark).await);
                self.listing.marks.push(mark);
            }
        }
    }

    /// Whether results are written to the archive. Without `history.json` a wrong key looks like damage.
    fn may_record(&self) -> bool {
        !self.listing.is_history_damaged
    }

    fn print(&self, object: serde_json::Value, text: String) {
        // The exit code is the result, also when nothing reads the output.
        let _ = print_line(&if self.json { object.to_string() } else { text });
    }
}

/// Credentials that can only read are enough to verify.
fn warn_if_unrecorded(recorded: Result<(), archive::Error>) {
    if let Err(error) = recorded {
        eprintln!("Warning: the result is not recorded: {error}");
    }
}

/// Reads objects, and returns those that are damaged.
async fn find_damaged(
    archive: &Archive,
    listing: &Listing,
    objects: Vec<Mark>,
) -> Result<Vec<Mark>, archive::Error> {
    let mut damaged = Vec::new();
    for object in objects {
        let damage = archive.find_damage(listing, object).await?;
        damaged.extend(damage.map(|_| object));
    }
    Ok(damaged)
}

/// Verifies one base. Damage and differences are in the result, which comes with the damaged objects.
///
/// # Errors
/// The verification could not be run: a later attempt may pass.
pub(super) async fn verify_base(
    archive: &Archive,
    listing: &Listing,
    base: &Base,
    scratch: &Scratch,
) -> anyhow::Result<(Verification, Vec<Mark>)> {
    let earlier = plan::leading_to(&listing.bases, &listing.logs, base);
    let from_index = earlier.as_ref().map(|plan| plan.base.name.index);
    let mut objects = vec![Mark::Base(base.name)];
    if let Some(plan) = &earlier {
        objects.push(Mark::Base(plan.base.name));
        objects.extend(plan.objects.iter().map(|name| Mark::Log(**name)));
    }

    // One state at a time, so that the space for one is enough.
    let restore_checksums = async |plan| {
        let state = replay(archive, &RestoreSource::new(listing, plan), scratch, None).await?;
        with_progress(
            || "computing checksums".to_owned(),
            spawn_blocking(move || checksums(&state)),
        )
        .await?
    };
    let compared = async {
        let expected = restore_checksums(Plan {
            base,
            objects: Vec::new(),
            stop: Stop::End,
        })
        .await?;
        let Some(earlier) = earlier else {
            return anyhow::Ok(None);
        };
        let from = &earlier.base.manifest;
        let to = &base.manifest;
        let replayed = restore_checksums(earlier).await?;
        let different: Vec<&str> = expected
            .iter()
            .filter(|part| !replayed.contains(part))
            .map(|(name, _)| *name)
            .collect();
        Ok((!different.is_empty()).then(|| format!(
            "{} differ between the base at index {} of member {} and the replay from index {} of member {}. One of the \
             members may be corrupt: compare them with 'etcdctl endpoint hashkv --cluster'",
            different.join(", "), to.index, to.member_id, from.index, from.member_id
        )))
    };

    let (problem, damaged) = match compared.await {
        // A replay ends at the first damaged object. There may be more.
        Err(error) if is_damage(&error) => (
            Some(format_error(&error)),
            find_damaged(archive, listing, objects).await?,
        ),
        compared => (compared?, Vec::new()),
    };
    let verification = Verification {
        time: now(),
        from_index,
        differs: problem.is_some() && damaged.is_empty(),
        problem,
    };
    Ok((verification, damaged))
}

fn is_damage(error: &anyhow::Error) -> bool {
    error.is::<DamagedBase>()
        || error.is::<datadir::failure::Damaged>()
        || error.downcast_ref().is_some_and(archive::Error::is_damage)
}

fn checksums(state: &Replayed) -> anyhow::Result<Checksums> {
    let published = state.machine.published();
    let checksum = |families: &[Family], normalize: fn(&[u8]) -> Vec<u8>| {
        let mut hasher = digest::Context::new(&digest::SHA256);
        for family in families {
            visit_rows(published.view.snapshot(), *family, |key, value| {
                hasher.update(key);
                hasher.update(&normalize(value));
            })?;
        }
        anyhow::Ok(hasher.finish().as_ref().to_vec())
    };
    let keys = published.view.hash_kv(0)?;
    let keys = [keys.hash.into(), keys.revision, keys.compact_revision];
    Ok([
        ("keys", keys.map(i64::to_be_bytes).concat()),
        ("leases", checksum(&[Family::Lease], with_full_ttl)?),
        ("users", checksum(&AUTH_FAMILIES, <[u8]>::to_vec)?),
        ("alarms", checksum(&[Family::Alarm], <[u8]>::to_vec)?),
    ])
}
