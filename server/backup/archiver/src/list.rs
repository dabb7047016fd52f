//! `cairn backup list`: what an archive can restore.

use archive::{
    Archive, Base, Cause, Coverage, DamageMark, Gap, Listing,
    plan::{Stretch, format_time},
};
use serde_json::{Value, json};

use super::{print_line, progress::format_size};

/// Prints the restorable ranges, gaps and bases of each history, the oldest history first.
pub(super) async fn list(archive: &Archive, json: bool) -> anyhow::Result<()> {
    let listings = archive.list_all().await?;
    if json {
        let histories: Vec<Value> = listings.iter().map(history_to_json).collect();
        return print_line(&json!({ "histories": histories }).to_string());
    }
    if listings.is_empty() {
        return print_line(&format!("There is no backup in {} yet", archive.location()));
    }

    for listing in &listings {
        print_line(&describe_history(listing))?;
        let Coverage { ranges, gaps } = Coverage::of(listing);
        if ranges.is_empty() {
            print_line("  nothing can be restored: there is no complete base")?;
        }

        let gap_lines = gaps.iter().map(|gap| format!("GAP {gap}"));
        let damage_lines = listing.marks.iter().filter_map(|mark| match mark {
            DamageMark::Log(_) | DamageMark::Base(_) => {
                Some(format!("DAMAGED: {}", Cause::Damaged(*mark)))
            }
            DamageMark::Lost(_) | DamageMark::Emptied(_) => None,
        });
        let base_lines = listing.bases.iter().map(base_to_text);
        for line in ranges
            .iter()
            .map(stretch_to_text)
            .chain(gap_lines)
            .chain(base_lines)
            .chain(damage_lines)
        {
            print_line(&format!("  {line}"))?;
        }
        print_line(&format!(
            "  log objects: {}, {}",
            listing.logs.len(),
            format_size(listing.log_bytes_after(0))
        ))?;
    }
    Ok(())
}

fn describe_history(listing: &Listing) -> String {
    let history = &listing.history;
    if listing.is_history_damaged {
        return format!(
            "History {}: its history.json is DAMAGED or missing",
            history.id
        );
    }
    let encrypted = history.key_id.as_ref().map_or("", |_| ", encrypted");
    format!(
        "History {} of cluster {}, begun {}{encrypted}",
        history.id,
        history.cluster_id,
        format_time(history.created)
    )
}

fn history_to_json(listing: &Listing) -> Value {
    let history = &listing.history;
    let Coverage { ranges, gaps } = Coverage::of(listing);
    let gap_to_json = |gap: &Gap| json!({ "from": format_time(gap.from), "to": format_time(gap.to), "cause": gap.cause.to_string() });

    let mut damaged_bases = Vec::new();
    let mut damaged_logs = Vec::new();
    for mark in &listing.marks {
        match mark {
            DamageMark::Base(name) => damaged_bases.push(name.to_string()),
            DamageMark::Log(name) => damaged_logs.push(name.to_string()),
            DamageMark::Lost(_) | DamageMark::Emptied(_) => {}
        }
    }

    let base_to_json = |base: &Base| {
        json!({
            "index": base.manifest.index,
            "revision": base.manifest.revision,
            "taken": format_time(base.time()),
            "bytes": base.manifest.bytes,
            "compressedBytes": base.manifest.compressed_bytes,
            "serverVersion": base.manifest.server_version,
            "memberId": base.manifest.member_id,
            "verified": base.verified_at().map(format_time),
            "problem": base.verification.as_ref().map(|result| &result.problem),
        })
    };

    json!({
        "history": history.id,
        "clusterId": history.cluster_id,
        "created": format_time(history.created),
        "parent": history.parent,
        "encrypted": history.key_id.is_some(),
        "damaged": listing.is_history_damaged,
        "restorable": ranges.iter().map(stretch_to_json).collect::<Vec<_>>(),
        "gaps": gaps.iter().map(gap_to_json).collect::<Vec<_>>(),
        "bases": listing.bases.iter().map(base_to_json).collect::<Vec<_>>(),
        "damagedBases": damaged_bases,
        "damagedLogObjects": damaged_logs,
        "logObjects": listing.logs.len(),
        "logBytes": listing.log_bytes_after(0),
    })
}

fn base_to_text(base: &Base) -> String {
    let manifest = &base.manifest;
    let verification = &base.verification;
    let verified = match verification
        .as_ref()
        .map(|result| (result.time, &result.problem))
    {
        None => "not verified".to_owned(),
        Some((time, None)) => format!("verified {}", format_time(time)),
        Some((_, Some(problem))) => format!("VERIFICATION FAILED: {problem}"),
    };
    format!(
        "base of {}: revision {}, index {}, {} ({} compressed), {verified}",
        format_time(base.time()),
        manifest.revision,
        manifest.index,
        format_size(manifest.bytes),
        format_size(manifest.compressed_bytes)
    )
}

fn stretch_to_text(stretch: &Stretch) -> String {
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

fn stretch_to_json(stretch: &Stretch) -> Value {
    json!({
        "from": { "time": format_time(stretch.since), "revision": stretch.first_revision, "index": stretch.first },
        "to": { "time": format_time(stretch.until), "revision": stretch.last_revision, "index": stretch.last },
        "bases": stretch.bases,
    })
}
