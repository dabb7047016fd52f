//! Test restores: an earlier base and the log after it must produce the state of a later base. The live cluster is no
//! reference, because it compacts the revisions to compare.

use anyhow::ensure;
use archive::{
    Archive, Base, Cause, Coverage, Listing, LogName, Mark, Verification,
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
    rows::{AUTH, visit_rows, with_whole_ttl},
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
    let mut listing = newest::select(archive, &archive.list_all().await?, history)?.clone();
    let (id, count) = (listing.history.id, listing.bases.len());
    let newest = listing.bases.last().map_or(0, |base| base.name.index);
    let damaged = listing.damaged.iter();
    let mut problems: Vec<String> = damaged
        .filter(|name| all || name.index >= newest)
        .map(|name| format!("the manifest of the base {name} is damaged"))
        .collect();
    // The exit code is the result, also when nothing reads the output.
    let print = |object: serde_json::Value, text: String| {
        drop(print_line(&if json { object.to_string() } else { text }))
    };
    // Credentials that can only read are enough to verify.
    let warn_unrecorded = |recorded: Result<(), archive::Error>| {
        if let Err(error) = recorded {
            eprintln!("Warning: the result is not recorded: {error}");
        }
    };
    // Without `history.json` a wrong key looks like damage.
    let is_recorded = !listing.is_history_damaged;
    let mark = async |listing: &mut Listing, damaged: Vec<Mark>| {
        for mark in damaged {
            if is_recorded && !listing.marks.contains(&mark) {
                warn_unrecorded(archive.put_mark(id, mark).await);
                listing.marks.push(mark);
            }
        }
    };

    let still_damaged = find_damaged(archive, &listing, listing.marks.clone()).await?;
    let is_repaired = |mark: &mut Mark| !still_damaged.contains(mark);
    let repaired: Vec<Mark> = listing.marks.extract_if(.., is_repaired).collect();
    warn_unrecorded(archive.remove_marks(id, &repaired).await);
    // Before the results are replaced: they show that a log once led to a base.
    let mut gaps = Coverage::of(&listing).gaps;

    for at in (0..count).filter(|at| all || at + 1 == count) {
        let name = listing.bases[at].name;
        let (result, damaged) = verify_base(archive, &listing, &listing.bases[at], scratch).await?;
        mark(&mut listing, damaged).await;
        let recorded = listing.bases[at].verification.as_ref();
        let hides_loss = result.problem.is_none()
            && result.from_index.is_none()
            && recorded.is_some_and(|of| of.problem.is_none() && of.from_index.is_some());
        if is_recorded && !hides_loss {
            warn_unrecorded(archive.put_verification(id, name, &result).await);
        }
        let text = match (&result.problem, result.from_index) {
            (Some(_), _) => "FAILED".to_owned(),
            (None, Some(from)) => format!("equals the base at index {from} with the log behind it"),
            (None, None) => {
                "can be restored; no log leads to it, so nothing was compared".to_owned()
            }
        };
        print(
            json!({ "history": id, "index": name.index, "fromIndex": result.from_index, "problem": result.problem }),
            format!("The base at index {} {text}", name.index),
        );
        problems.extend(result.problem.clone());
        listing.bases[at].verification = Some(result);
    }

    // The log after the last base of each stretch, which leads to no base.
    let tails: Vec<RestoreSource> = moment::stretch_ends(&listing).collect();
    for tail in tails {
        let Some(last) = tail.objects.last().map(|log| log.last.index) else {
            continue;
        };
        if !all && tail.base.name.index != newest {
            continue;
        }
        match replay(archive, &tail, scratch, None).await {
            Ok(_) => print(
                json!({ "history": id, "lastIndex": last }),
                format!(
                    "The log behind the base at index {} can be applied, up to index {last}",
                    tail.base.name.index
                ),
            ),
            Err(error) if is_damage(&error) => {
                let damaged = find_damaged(archive, &listing, logs_of(&tail.objects)).await?;
                mark(&mut listing, damaged).await;
                problems.push(format_error(&error));
            }
            Err(error) => return Err(error),
        }
    }

    gaps.retain(|gap| all || gap.next.is_none_or(|next| next >= newest));
    for gap in gaps {
        let (from, to) = (plan::format_time(gap.from), plan::format_time(gap.to));
        print(
            json!({ "history": id, "gap": { "from": from, "to": to, "cause": gap.cause.to_string() } }),
            format!("There is a gap {gap}"),
        );
        // A gap that a later base has closed does not concern the newest moment.
        if gap.cause != Cause::Untimed && (all || gap.next.is_none()) {
            problems.push(gap.cause.to_string());
        }
    }
    problems.dedup();
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    ensure!(count > 0, "{}", plan::Unreachable::NoBase);
    Ok(())
}

fn logs_of(names: &[LogName]) -> Vec<Mark> {
    names.iter().copied().map(Mark::Log).collect()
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
    let restore = async |plan| {
        let state = replay(archive, &RestoreSource::new(listing, plan), scratch, None).await?;
        with_progress(
            || "computing checksums".to_owned(),
            spawn_blocking(move || checksums(&state)),
        )
        .await?
    };
    let compared = async {
        let expected = restore(Plan {
            base,
            objects: Vec::new(),
            stop: Stop::End,
        })
        .await?;
        let Some(earlier) = earlier else {
            return anyhow::Ok(None);
        };
        let (from, to) = (&earlier.base.manifest, &base.manifest);
        let replayed = restore(earlier).await?;
        let different = expected.iter().filter(|part| !replayed.contains(part));
        let different: Vec<&str> = different.map(|(name, _)| *name).collect();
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
    let sum = |families: &[Family], normalize: fn(&[u8]) -> Vec<u8>| {
        let mut sum = digest::Context::new(&digest::SHA256);
        for family in families {
            visit_rows(published.view.snapshot(), *family, |key, value| {
                sum.update(key);
                sum.update(&normalize(value));
            })?;
        }
        anyhow::Ok(sum.finish().as_ref().to_vec())
    };
    let keys = published.view.hash_kv(0)?;
    let keys = [keys.hash.into(), keys.revision, keys.compact_revision];
    Ok([
        ("keys", keys.map(i64::to_be_bytes).concat()),
        ("leases", sum(&[Family::Lease], with_whole_ttl)?),
        ("users", sum(&AUTH, <[u8]>::to_vec)?),
        ("alarms", sum(&[Family::Alarm], <[u8]>::to_vec)?),
    ])
}
