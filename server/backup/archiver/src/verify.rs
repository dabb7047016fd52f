//! Verifies backups by test restores: an earlier base snapshot and the log after it must produce the state of a later
//! one. The live cluster cannot serve as the reference, because it compacts the revisions that would be compared.

use std::time::Duration;

use anyhow::ensure;
use archive::{
    Archive, Base, Cause, Coverage, DamageMark, Gap, Listing, RestoreSpeed, Verification,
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
    replay::{DamagedBase, ReplayedState, replay},
    rows::{AUTH_FAMILIES, visit_rows, with_full_ttl},
    scratch::ScratchDir,
};

/// Named checksums of the keys, leases, users and alarms of a state.
type Checksums = [(&'static str, Vec<u8>); 4];

/// `cairn backup verify`: verifies the newest base snapshot of a history (or every base), then the log after the
/// newest.
///
/// # Errors
/// A verification failed, or could not be run.
pub(super) async fn verify_history(
    archive: &Archive,
    history: &str,
    verify_all: bool,
    scratch: &ScratchDir,
    json: bool,
) -> anyhow::Result<()> {
    let listing = newest::select_history(archive, &archive.list_all().await?, history)?.clone();
    let mut verifier = HistoryVerifier {
        archive,
        scratch,
        newest_base_index: listing.bases.last().map_or(0, |base| base.name.index),
        listing,
        verify_all,
        json,
        problems: Vec::new(),
    };

    verifier.check_manifests();
    verifier.clear_damage_marks().await?;
    // Find the gaps first. They are derived from recorded verification results, which `verify_bases` replaces.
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
        plan::Unrestorable::NoBase
    );
    Ok(())
}

/// One run of `cairn backup verify`.
struct HistoryVerifier<'a> {
    archive: &'a Archive,
    scratch: &'a ScratchDir,
    listing: Listing,
    newest_base_index: u64,
    /// Whether all bases are verified, or only the newest.
    verify_all: bool,
    json: bool,
    problems: Vec<String>,
}

impl HistoryVerifier<'_> {
    /// Records a problem for each damaged manifest among the bases to verify.
    fn check_manifests(&mut self) {
        for name in &self.listing.damaged {
            if self.verify_all || name.index >= self.newest_base_index {
                self.problems
                    .push(format!("the manifest of the base {name} is damaged"));
            }
        }
    }

    /// Removes the marks of the objects that are intact again.
    async fn clear_damage_marks(&mut self) -> anyhow::Result<()> {
        let marks = self.listing.marks.clone();
        let still_damaged = find_damaged(self.archive, &self.listing, marks).await?;
        let is_repaired = |mark: &mut DamageMark| !still_damaged.contains(mark);
        let repaired: Vec<DamageMark> = self.listing.marks.extract_if(.., is_repaired).collect();
        let id = self.listing.history.id;
        warn_if_unrecorded(self.archive.remove_marks(id, &repaired).await);
        Ok(())
    }

    async fn verify_bases(&mut self) -> anyhow::Result<()> {
        let id = self.listing.history.id;
        let count = self.listing.bases.len();
        let first = if self.verify_all {
            0
        } else {
            count.saturating_sub(1)
        };
        for position in first..count {
            let base = &self.listing.bases[position];
            let name = base.name;
            let (result, damaged) =
                verify_base(self.archive, &self.listing, base, self.scratch).await?;
            self.mark_damaged(damaged).await;

            // Keep a recorded comparison if this run had no log to compare with. The record is the only evidence that
            // the log before this base once existed and was lost.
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

    /// Replays the log after the last base of each gapless stretch. No later base exists to compare the result with.
    async fn verify_log_tails(&mut self) -> anyhow::Result<()> {
        let tails: Vec<RestoreSource> = moment::stretch_ends(&self.listing).collect();
        for tail in tails {
            let Some(last_index) = tail.objects.last().map(|log| log.last.index) else {
                continue;
            };
            let base_index = tail.base.name.index;
            if !self.verify_all && base_index != self.newest_base_index {
                continue;
            }

            match replay(self.archive, &tail, self.scratch, None).await {
Ok(_) => self.print(
json!({ "history": self.listing.history.id, "lastIndex": last_index }),
format!("The log behind the base at index {base_index} can be applied, up to index {last_index}"),
),
Err(error) if is_damage(&error) => {
let logs = tail.objects.iter().copied().map(DamageMark::Log).collect();
let damaged = find_damaged(self.archive, &self.listing, logs).await?;
self.mark_damaged(damaged).await;
self.problems.push(format_error(&error));
}
Err(error) => return Err(error),
}
        }
        Ok(())
    }

    /// Prints the gaps that are not older than the verified bases, and records those that count as problems.
    fn report_gaps(&mut self, mut gaps: Vec<Gap>) {
        let id = self.listing.history.id;
        gaps.retain(|gap| {
            self.verify_all || gap.next.is_none_or(|next| next >= self.newest_base_index)
        });
        for gap in gaps {
            let from = plan::format_time(gap.from);
            let to = plan::format_time(gap.to);
            self.print(
json!({ "history": id, "gap": { "from": from, "to": to, "cause": gap.cause.to_string() } }),
format!("There is a gap {gap}"),
);
            // A gap that a later base has closed counts only with `--all`. Missing timestamps never count: no entry is
            // lost.
            if gap.cause != Cause::Untimed && (self.verify_all || gap.next.is_none()) {
                self.problems.push(gap.cause.to_string());
            }
        }
    }

    async fn mark_damaged(&mut self, damaged: Vec<DamageMark>) {
        for mark in damaged {
            if self.may_record() && !self.listing.marks.contains(&mark) {
                warn_if_unrecorded(self.archive.put_mark(self.listing.history.id, mark).await);
                self.listing.marks.push(mark);
            }
        }
    }

    /// Whether results may be written to the archive. If `history.json` is damaged, a wrong encryption key cannot be
    /// distinguished from damaged objects, so nothing is recorded.
    fn may_record(&self) -> bool {
        !self.listing.is_history_damaged
    }

    fn print(&self, object: serde_json::Value, text: String) {
        // A closed output is ignored: the verification must finish, because the exit code carries its result.
        let _ = print_line(&if self.json { object.to_string() } else { text });
    }
}

/// A failure to record a result is only a warning, so that read-only credentials are enough to verify.
fn warn_if_unrecorded(recorded: Result<(), archive::Error>) {
    if let Err(error) = recorded {
        eprintln!("Warning: the result is not recorded: {error}");
    }
}

/// Reads objects, and returns those that are damaged.
async fn find_damaged(
    archive: &Archive,
    listing: &Listing,
    objects: Vec<DamageMark>,
) -> Result<Vec<DamageMark>, archive::Error> {
    let mut damaged = Vec::new();
    for object in objects {
        let damage = archive.find_damage(listing, object).await?;
        if damage.is_some() {
            damaged.push(object);
        }
    }
    Ok(damaged)
}

/// Restores `base`. If the log from an earlier base is complete, also replays that log and compares the two states.
/// Returns the result, which describes any damage or difference, and the damaged objects.
///
/// # Errors
/// The verification could not be run: a later attempt may pass.
pub(super) async fn verify_base(
    archive: &Archive,
    listing: &Listing,
    base: &Base,
    scratch: &ScratchDir,
) -> anyhow::Result<(Verification, Vec<DamageMark>)> {
    let replay_plan = plan::plan_verification(&listing.bases, &listing.logs, base);
    let from_index = replay_plan.as_ref().map(|plan| plan.base.name.index);
    let mut involved_objects = vec![DamageMark::Base(base.name)];
    if let Some(plan) = &replay_plan {
        involved_objects.push(DamageMark::Base(plan.base.name));
        involved_objects.extend(plan.objects.iter().map(|name| DamageMark::Log(**name)));
    }

    // Each state is dropped after its checksums are computed, so the scratch folder needs space for only one.
    let mut speed = None;
    let mut restore_and_hash = async |plan| {
        let source = RestoreSource::new(listing, plan);
        let state = replay(archive, &source, scratch, None).await?;
        let measured = measure_speed(listing, &source, &state);
        // The first speed is that of the newer base, and only the second has a log.
        speed = Some(RestoreSpeed {
            log_bytes_per_second: measured.log_bytes_per_second,
            ..speed.unwrap_or(measured)
        });
        with_progress(
            || "computing checksums".to_owned(),
            spawn_blocking(move || checksums(&state)),
        )
        .await?
    };
    let comparison = async {
        let expected = restore_and_hash(Plan {
            base,
            objects: Vec::new(),
            stop: Stop::End,
        })
        .await?;
        let Some(replay_plan) = replay_plan else {
            return anyhow::Ok(None);
        };
        let from = &replay_plan.base.manifest;
        let to = &base.manifest;
        let replayed = restore_and_hash(replay_plan).await?;
        let different: Vec<&str> = expected
            .iter()
            .filter(|part| !replayed.contains(part))
            .map(|(name, _)| *name)
            .collect();
        Ok((!different.is_empty()).then(|| format!(
            "{} differ between the base at index {} of member {} and the replay from index {} of member {}. One of the \
             members may be corrupt: compare them with 'cairn endpoint hashkv --cluster'",
            different.join(", "), to.index, to.member_id, from.index, from.member_id
        )))
    };

    let (problem, damaged) = match comparison.await {
        // A replay stops at the first damaged object, so check all involved objects to find the others.
        Err(error) if is_damage(&error) => (
            Some(format_error(&error)),
            find_damaged(archive, listing, involved_objects).await?,
        ),
        comparison => (comparison?, Vec::new()),
    };
    let verification = Verification {
        time: now(),
        from_index,
        differs: problem.is_some() && damaged.is_empty(),
        problem,
        speed,
    };
    Ok((verification, damaged))
}

fn measure_speed(listing: &Listing, source: &RestoreSource, state: &ReplayedState) -> RestoreSpeed {
    let per_second = |bytes: u64, time: Duration| (bytes as f64 / time.as_secs_f64()) as u64;
    let log_bytes = source.objects.last().map(|last| {
        listing.log_bytes_after(source.base.name.index) - listing.log_bytes_after(last.last.index)
    });
    RestoreSpeed {
        base_bytes_per_second: per_second(source.base.manifest.bytes, state.base_time),
        log_bytes_per_second: log_bytes.map(|bytes| per_second(bytes, state.log_time)),
    }
}

fn is_damage(error: &anyhow::Error) -> bool {
    error.is::<DamagedBase>()
        || error.is::<datadir::failure::Damaged>()
        || error.downcast_ref().is_some_and(archive::Error::is_damage)
}

/// Computes separate checksums of the keys, leases, users and alarms, so that a difference can be named.
fn checksums(state: &ReplayedState) -> anyhow::Result<Checksums> {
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
    // Revision 0 selects the current revision.
    let kv_hash = published.view.hash_kv(0)?;
    let kv_summary = [
        kv_hash.hash.into(),
        kv_hash.revision,
        kv_hash.compact_revision,
    ];
    Ok([
        ("keys", kv_summary.map(i64::to_be_bytes).concat()),
        ("leases", checksum(&[Family::Lease], with_full_ttl)?),
        ("users", checksum(&AUTH_FAMILIES, <[u8]>::to_vec)?),
        ("alarms", checksum(&[Family::Alarm], <[u8]>::to_vec)?),
    ])
}
