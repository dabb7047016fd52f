//! Test restores: an earlier base and the log after it must produce the state of a later base. The live cluster is no
//! reference, because it compacts the revisions to compare.

use anyhow::ensure;
use archive::{
    Archive, Base, Listing, Verification,
    plan::{self, Plan, Stop},
};
use aws_lc_rs::digest;
use mvcc::Family;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{
    moment::{self, RestoreSource},
    now, print_line,
    progress::with_progress,
    replay::{DamagedBase, Replayed, replay},
    rows::{AUTH, visit_rows, with_whole_ttl},
    scratch::Scratch,
};
use crate::failure;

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
    let mut listing = moment::select(archive, &archive.list_all().await?, history)?.clone();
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
    for at in (0..count).filter(|at| all || at + 1 == count) {
        let name = listing.bases[at].name;
        let result = verify_base(archive, &listing, &listing.bases[at], scratch).await?;
        // Credentials that can only read are enough to verify.
        if let Err(error) = archive.put_verification(id, name, &result).await {
            eprintln!("Warning: the result is not recorded: {error}");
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
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    let newest = RestoreSource::new(
        &listing,
        plan::plan_restore(&listing.bases, &listing.logs, Stop::End)?,
    );
    if let Some(last) = newest.objects.last().map(|log| log.last.index) {
        replay(archive, &newest, scratch, None).await?;
        print(
            json!({ "history": id, "lastIndex": last }),
            format!("The log behind it can be applied, up to index {last}"),
        );
    }
    Ok(())
}

/// Verifies one base. Damage and differences are in the result.
///
/// # Errors
/// The verification could not be run: a later attempt may pass.
pub(super) async fn verify_base(
    archive: &Archive,
    listing: &Listing,
    base: &Base,
    scratch: &Scratch,
) -> anyhow::Result<Verification> {
    let earlier = plan::leading_to(&listing.bases, &listing.logs, base);
    let from_index = earlier.as_ref().map(|plan| plan.base.name.index);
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
    let problem = match compared.await {
        Err(error) if is_damage(&error) => Some(failure::describe(&error)),
        compared => compared?,
    };
    Ok(Verification {
        time: now(),
        from_index,
        problem,
    })
}

fn is_damage(error: &anyhow::Error) -> bool {
    error.is::<DamagedBase>()
        || error.is::<failure::Damaged>()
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
