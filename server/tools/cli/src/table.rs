//! Tables for terminals.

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
        let widths = rows.iter().map(|row| row[column].chars().count());
        widths.max().unwrap_or_default()
    });

    let to_line = |row: &[String; N]| {
        let mut line = String::new();
        for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
            // The last column has no padding. It may hold a key that is wider than a format allows.
            let padding = " ".repeat(if column + 1 < N {
                width - cell.chars().count()
            } else {
                0
            });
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
            .map(|row| row[column].chars().count())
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
                .map(|(cell, width)| " ".repeat(width - cell.chars().count()) + cell)
                .collect(),
        );
    }
    text + &border("└", "┴", "┘")
}
