//! Suggestions for mistyped commands and flags.

/// Maximum number of wrong, missing or swapped letters in a typo.
const MAX_EDITS: usize = 2;
/// One edit is allowed for each three letters of a word. A shorter word gets no suggestion: it resembles too many
/// names.
const LETTERS_PER_EDIT: usize = 3;

/// The name that `word` is most likely a typo or an abbreviation of.
pub fn closest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let max_edits = MAX_EDITS.min(word.len() / LETTERS_PER_EDIT);
    names
        .into_iter()
        .map(|name| (strsim::osa_distance(&word, name), name))
        .filter(|(edits, name)| {
            let is_typo = *edits <= max_edits;
            let is_abbreviation = max_edits > 0 && name.starts_with(&word);
            is_typo || is_abbreviation
        })
        .min()
        .map(|(_, name)| name)
}

/// Returns ". Did you mean '…'?", to append to an error message; empty if there are no `suggestions`.
pub fn suggest(suggestions: impl IntoIterator<Item = String>) -> String {
    let suggestions: Vec<String> = suggestions.into_iter().collect();
    if suggestions.is_empty() {
        return String::new();
    }
    format!(". Did you mean '{}'?", suggestions.join("' or '"))
}
