//! `cairn snapshot status`: prints a snapshot's hash, revision, key count and size in the formats of etcdutl.

use std::path::Path;

use process::command::{BAD_FEATURE, CommandError};
use serde_json::json;
use snapshot::{Snapshot, Status};

use crate::table;

/// Prints the status of the snapshot `file` in the format that `--write-out` names.
pub(super) fn print(file: &Path, write_out: &str) -> Result<(), CommandError> {
    let format_status: fn(&Status) -> String = match write_out {
        "simple" => |status| status_cells(status).join(", ") + "\n",
        "table" => |status| table::format_boxed(&HEADER, &[status_cells(status).into()]),
        "json" => to_json,
        "fields" => format_fields,
        "protobuf" => {
            return Err(CommandError::new(
                BAD_FEATURE,
                "protobuf not supported as output format",
            ));
        }
        _ => return Err(CommandError::new(BAD_FEATURE, "unsupported output format")),
    };
    let snapshot = Snapshot::open(file)?;
    snapshot.check_pages()?;
    print!("{}", format_status(&snapshot.status()?));
    Ok(())
}

const HEADER: [&str; 5] = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];

fn status_cells(status: &Status) -> [String; 5] {
    [
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.keys.to_string(),
        format_size(status.bytes),
        status.version.clone().unwrap_or_default(),
    ]
}

fn to_json(status: &Status) -> String {
    // The JSON is written by hand, so that the fields are in etcdutl's order.
    format!(
        "{{\"hash\":{},\"revision\":{},\"totalKey\":{},\"totalSize\":{},\"version\":{}}}\n",
        status.hash,
        status.revision,
        status.keys,
        status.bytes,
        json!(status.version.as_deref().unwrap_or_default())
    )
}

fn format_fields(status: &Status) -> String {
    format!(
        "\"Hash\" : {}\n\"Revision\" : {}\n\"Keys\" : {}\n\"Size\" : {}\n\"Version\" : {}\n",
        status.hash,
        status.revision,
        status.keys,
        status.bytes,
        status.version.as_deref().unwrap_or_default()
    )
}

/// A size as etcd's tools print it: powers of 1000, and one decimal below 10.
pub(crate) fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog(1000);
    let unit = UNITS[power as usize];
    // The size in tenths of the unit, rounded to the nearest.
    let scale = u128::from(1000_u64.pow(power));
    let tenths = (u128::from(bytes) * 10 + scale / 2) / scale;
    match tenths {
        0..100 => format!("{}.{} {unit}", tenths / 10, tenths % 10),
        _ => format!("{} {unit}", round_half_even(tenths)),
    }
}

/// Rounds tenths to a whole number, with ties to even, as Go does when it prints a number without decimals.
fn round_half_even(tenths: u128) -> u128 {
    let units = tenths / 10;
    let remainder = tenths % 10;
    let rounds_up = remainder > 5 || (remainder == 5 && units % 2 == 1);
    units + u128::from(rounds_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_as_by_etcdutl() {
        let check = |bytes, expected: &str| assert_eq!(format_size(bytes), expected);
        check(0, "0 B");
        check(9, "9 B");
        check(10, "10 B");
        check(999, "999 B");
        check(1000, "1.0 kB");
        check(118_784, "119 kB");
        check(9_949, "9.9 kB");
        check(9_951, "10 kB");
        // Ties round to the even number.
        check(10_500, "10 kB");
        check(11_500, "12 kB");
        check(1_073_741_824, "1.1 GB");
    }
}
