//! Suggestions for mistyped commands and flags.

/// Maximum number of wrong, missing or swapped letters in a typo.
const MAX_EDITS: usize = 2;
/// A word needs this many letters for each edit, and to count as an abbreviation. Shorter words resemble too much.
const LETTERS_PER_EDIT: usize = 3;

/// The name that `word` is most likely a typo or an abbreviation of.
pub(crate) fn closest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let max_edits = MAX_EDITS.min(word.len() / LETTERS_PER_EDIT);
    let names = names.into_iter();
    let scored = names.map(|name| (strsim::osa_distance(&word, name), name));
    let near = scored
        .filter(|(edits, name)| *edits <= max_edits || max_edits > 0 && name.starts_with(&word));
    near.min().map(|(_, name)| name)
}

/// What follows an error that has no final period. It is empty if nothing is `meant`.
pub(crate) fn suggest(meant: impl IntoIterator<Item = String>) -> String {
    let meant: Vec<String> = meant.into_iter().collect();
    if meant.is_empty() {
        return String::new();
    }
    format!(". Did you mean '{}'?", meant.join("' or '"))
}
