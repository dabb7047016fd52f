//! `cairn backup list`: what an archive can restore.

use archive::{
    Archive, Base, Listing,
    plan::{self, Stretch},
};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{print_line, progress::size};

/// Prints what can be restored, the oldest first.
pub(super) async fn list(archive: &Archive, json: bool) -> anyhow::Result<()> {
    let all = archive.list_all().await?;
    if json {
        let histories: Vec<Value> = all.iter().map(history_to_json).collect();
        return print_line(&json!({ "histories": histories }).to_string());
    }
    if all.is_empty() {
        return print_line(&format!("There is no backup in {} yet", archive.place()));
    }
    for Listing {
        history,
        bases,
        damaged,
        logs,
        log_bytes,
        ..
    } in &all
    {
        let encrypted = history.key_id.as_ref().map_or("", |_| ", encrypted");
        print_line(&format!(
            "History {} of cluster {}, begun {}{encrypted}",
            history.id,
            history.cluster_id,
            format_time(history.created)
        ))?;
        if bases.is_empty() {
            print_line("  nothing can be restored yet: there is no complete base")?;
        }
        let stretches = plan::restorable_stretches(bases, logs);
        for line in stretches
            .iter()
            .map(to_text)
            .chain(bases.iter().map(base_to_text))
            .chain(
                damaged
                    .iter()
                    .map(|name| format!("base {name}: DAMAGED, its manifest cannot be read")),
            )
        {
            print_line(&format!("  {line}"))?;
        }
        print_line(&format!(
            "  log objects: {}, {}",
            logs.len(),
            size(*log_bytes)
        ))?;
    }
    Ok(())
}

fn history_to_json(
    Listing {
        history,
        bases,
        damaged,
        logs,
        log_bytes,
        ..
    }: &Listing,
) -> Value {
    let base = |base: &Base| {
        json!({
            "index": base.manifest.index,
            "revision": base.manifest.revision,
            "taken": format_time(base.manifest.taken),
            "bytes": base.manifest.bytes,
            "compressedBytes": base.manifest.compressed_bytes,
            "serverVersion": base.manifest.server_version,
            "memberId": base.manifest.member_id,
            "verified": base.verified_at().map(format_time),
            "problem": base.verification.as_ref().map(|of| &of.problem),
        })
    };
    json!({
        "history": history.id,
        "clusterId": history.cluster_id,
        "created": format_time(history.created),
        "parent": history.parent,
        "encrypted": history.key_id.is_some(),
        "restorable": plan::restorable_stretches(bases, logs).iter().map(to_json).collect::<Vec<_>>(),
        "bases": bases.iter().map(base).collect::<Vec<_>>(),
        "damagedBases": damaged.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "logObjects": logs.len(),
        "logBytes": log_bytes,
    })
}

fn base_to_text(
    Base {
        manifest,
        verification,
        ..
    }: &Base,
) -> String {
    let verified = match verification.as_ref().map(|of| (of.time, &of.problem)) {
        None => "not verified".to_owned(),
        Some((at, None)) => format!("verified {}", format_time(at)),
        Some((_, Some(problem))) => format!("VERIFICATION FAILED: {problem}"),
    };
    format!(
        "base of {}: revision {}, index {}, {} ({} compressed), {verified}",
        format_time(manifest.taken),
        manifest.revision,
        manifest.index,
        size(manifest.bytes),
        size(manifest.compressed_bytes)
    )
}

fn format_time(millis: i64) -> String {
    Timestamp::from_millisecond(millis).map_or_else(|_| String::new(), |time| format!("{time:.0}"))
}

fn to_text(stretch: &Stretch) -> String {
    let bases = match stretch.bases {
        1 => "1 base".to_owned(),
        bases => format!("{bases} bases"),
    };
    format!(
        "from {} to {}, revisions {} to {}, indexes {} to {}, {bases}",
        format_time(stretch.since),
        format_time(stretch.until),
        stretch.first_revision,
        stretch.last_revision,
        stretch.first,
        stretch.last
    )
}

fn to_json(stretch: &Stretch) -> Value {
    json!({
        "from": { "time": format_time(stretch.since), "revision": stretch.first_revision, "index": stretch.first },
        "to": { "time": format_time(stretch.until), "revision": stretch.last_revision, "index": stretch.last },
        "bases": stretch.bases,
    })
}
