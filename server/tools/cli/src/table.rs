//! Tables for terminals, in which a character can be zero, one or two columns wide.

use unicode_width::UnicodeWidthStr;

/// The spaces that fill `cell` up to `width` columns.
fn padding(cell: &str, width: usize) -> String {
    " ".repeat(width.saturating_sub(cell.width()))
}

/// A cell of at least `width` columns, aligned to the left.
pub(crate) fn pad(cell: &str, width: usize) -> String {
    cell.to_owned() + &padding(cell, width)
}

/// Aligns rows below their headings, one line for each.
pub(crate) fn format<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    format_aligned(headings, 0, rows)
}

/// Like [`format`], for numbers in all columns but the last.
pub(crate) fn format_numbers<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    format_aligned(headings, N - 1, rows)
}

/// Like [`format`], but the first `number_columns` columns are aligned to the right.
pub(crate) fn format_aligned<const N: usize>(
    headings: [&str; N],
    number_columns: usize,
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = [headings.map(str::to_owned)]
        .into_iter()
        .chain(rows)
        .collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        let widths = rows.iter().map(|row| row[column].width());
        widths.max().unwrap_or_default()
    });

    let to_line = |row: &[String; N]| {
        let mut line = String::new();
        for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
            let padding = padding(cell, if column + 1 < N { width } else { 0 });
            let parts = if column < number_columns {
                [&padding, cell]
            } else {
                [cell, &padding]
            };
            line.extend([parts[0], parts[1], "   "]);
        }
        format!("{}\n", line.trim_end())
    };
    rows.iter().map(to_line).collect()
}

/// A table with borders, as etcd's tools print it.
pub(crate) fn format_boxed(headings: &[&str], rows: &[Vec<String>]) -> String {
    let width_of = |(column, heading): (usize, &&str)| {
        rows.iter()
            .map(|row| row[column].width())
            .fold(heading.len(), usize::max)
    };
    let widths: Vec<usize> = headings.iter().enumerate().map(width_of).collect();
    let border = |left: &str, between: &str, right: &str| {
        // Each cell is padded with one space on either side.
        let segments: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", segments.join(between))
    };
    let line = |cells: Vec<String>| format!("│ {} │\n", cells.join(" │ "));

    let mut text = border("┌", "┬", "┐");
    text += &line(
        headings
            .iter()
            .zip(&widths)
            .map(|(name, width)| format!("{name:^width$}"))
            .collect(),
    );
    if !rows.is_empty() {
        text += &border("├", "┼", "┤");
    }
    for row in rows {
        text += &line(
            row.iter()
                .zip(&widths)
                .map(|(cell, width)| padding(cell, *width) + cell)
                .collect(),
        );
    }
    text + &border("└", "┴", "┘")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_and_combining_characters_keep_columns_aligned() {
        let rows = ["订单", "e\u{301}", "abc"].map(|name| [name.to_owned(), "x".to_owned()]);
        assert_eq!(
            format(["A", "B"], rows.clone().into_iter()),
            "A      B\n订单   x\ne\u{301}      x\nabc    x\n"
        );
        let boxed = format_boxed(&["A", "B"], &rows.map(Vec::from));
        assert!(
            boxed.contains("│ 订单 │ x │\n│    e\u{301} │ x │\n"),
            "{boxed}"
        );
        assert_eq!(pad("订单", 5), "订单 ");
    }
}
