//! Converts Kubernetes quantities to whole bytes and back, for the sizes of volumes and quotas.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The suffixes with the power that they stand for: (suffix, base, exponent).
const SUFFIXES: &[(&str, u128, u32)] = &[
    ("Ki", 1024, 1),
    ("Mi", 1024, 2),
    ("Gi", 1024, 3),
    ("Ti", 1024, 4),
    ("Pi", 1024, 5),
    ("Ei", 1024, 6),
    ("k", 1000, 1),
    ("M", 1000, 2),
    ("G", 1000, 3),
    ("T", 1000, 4),
    ("P", 1000, 5),
    ("E", 1000, 6),
    ("", 1, 0),
];

/// Maximum number of digits in a quantity: more than any disk size needs, and few enough that nothing overflows.
const MAX_DIGITS: usize = 18;

/// The quantity in bytes, rounded up as Kubernetes does; `None` when it is not a size: negative,
/// malformed or larger than `u64`.
pub fn bytes(quantity: &Quantity) -> Option<u64> {
    let text = quantity.0.trim();
    let suffix_start = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, suffix) = text.split_at(suffix_start);
    let (numerator, denominator) = multiplier(suffix)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    if digits.is_empty() || digits.len() > MAX_DIGITS || fraction.contains('.') {
        return None;
    }
    // Use integers to stay exact: 1.5Gi is computed as 15 * 2^30 / 10.
    let mantissa: u128 = digits.parse().ok()?;
    let decimal_scale = 10u128.pow(u32::try_from(fraction.len()).ok()?);
    let product = mantissa.checked_mul(numerator)?;
    u64::try_from(product.div_ceil(decimal_scale.checked_mul(denominator)?)).ok()
}

/// The factor of a suffix such as `Gi`, `m` or `e3`, as a fraction: (numerator, denominator).
fn multiplier(suffix: &str) -> Option<(u128, u128)> {
    if suffix == "m" {
        return Some((1, 1000));
    }
    if let Some((_, base, exponent)) = SUFFIXES.iter().find(|(known, ..)| *known == suffix) {
        return Some((base.pow(*exponent), 1));
    }
    let exponent: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
    let power = 10u128.checked_pow(exponent.unsigned_abs())?;
    Some(if exponent < 0 { (1, power) } else { (power, 1) })
}

/// Formats a size for the status, rounded up to whole MiB, and from 32 MiB on to five significant bits. The coarse
/// steps keep the status from being rewritten after every write to the database.
pub fn format_rounded(bytes: u64) -> String {
    const MI: u64 = 1 << 20;
    // The unit of rounding is 2^shift: four bits below the highest set bit, but at least 2^20, which is 1 MiB.
    let shift = (bytes.max(1).ilog2().saturating_sub(4)).max(20);
    let unit = 1u64 << shift;
    let rounded = bytes.div_ceil(unit).saturating_mul(unit);
    format!("{}Mi", rounded / MI)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quantities_as_bytes() {
        let cases: &[(&str, Option<u64>)] = &[
            ("0", Some(0)),
            ("8Gi", Some(8 << 30)),
            ("1.5Gi", Some(3 << 29)),
            ("8G", Some(8_000_000_000)),
            ("100k", Some(100_000)),
            ("1e3", Some(1000)),
            ("5E2", Some(500)),
            // 1.5 bytes are rounded up.
            ("1500m", Some(2)),
            ("12", Some(12)),
            ("1Ei", Some(1 << 60)),
            ("", None),
            ("Gi", None),
            ("-1Gi", None),
            ("1.2.3Gi", None),
            ("1Zi", None),
            ("99999999Ei", None),
            ("1e999", None),
            // One digit more than `MAX_DIGITS`.
            ("1234567890123456789", None),
        ];
        for (text, expected) in cases {
            assert_eq!(bytes(&Quantity((*text).into())), *expected, "{text}");
        }
    }

    #[test]
    fn formatted_sizes_are_rounded_up() {
        for (bytes, expected) in [
            (0, "0Mi"),
            (1, "1Mi"),
            (25 << 20, "25Mi"),
            ((25 << 20) + 1, "26Mi"),
            // The steps are 4 MiB from 64 MiB on, and 64 MiB from 1 GiB on.
            ((100 << 20) + 1, "104Mi"),
            (1 << 30, "1024Mi"),
            ((1 << 30) + 1, "1088Mi"),
        ] {
            assert_eq!(format_rounded(bytes), expected, "{bytes}");
        }
    }
}
