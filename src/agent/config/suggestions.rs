//! Suggests the option, flag, command or member that a mistyped name probably refers to.

/// The longest unknown name for which suggestions are computed. This bounds the cost of the edit
/// distance.
const SUGGESTION_INPUT_CHARS_MAX: usize = 64;
/// The largest edit distance that counts as a typo. Beyond it, the user more likely meant a
/// different word.
const TYPO_EDITS_MAX: usize = 2;
/// Maximum number of similar names to suggest.
const SUGGESTIONS_MAX: usize = 3;

/// Returns the names that the user probably meant by `input`, from the first of these rules that
/// matches any:
///
/// 1. `input` is a typo of the name.
/// 2. The name starts with `input`.
/// 3. The two differ only in a generic suffix, such as `bind_addr` and `bind`.
pub(crate) fn similar_names<'a>(input: &str, names: &[&'a str]) -> Vec<&'a str> {
    let input = input.to_ascii_lowercase();
    let char_count = input.chars().count();
    if char_count == 0 || char_count > SUGGESTION_INPUT_CHARS_MAX {
        return Vec::new();
    }
    let distance_to = |name: &str| strsim::levenshtein(&input, name);
    let min_distance = names.iter().map(|name| distance_to(name)).min();
    // Allow at most one edit per three characters, so that short names do not match everything.
    let typo_distance = min_distance.filter(|edits| *edits <= TYPO_EDITS_MAX.min(char_count / 3));
    let rules: [&dyn Fn(&str) -> bool; 3] = [
        &|name| Some(distance_to(name)) == typo_distance,
        &|name| name.starts_with(&input),
        &|name| strip_generic_suffix(name) == strip_generic_suffix(&input),
    ];
    for rule in rules {
        let similar = names.iter().copied().filter(|name| rule(name));
        let similar = Vec::from_iter(similar.take(SUGGESTIONS_MAX));
        if !similar.is_empty() {
            return similar;
        }
    }
    Vec::new()
}

/// Strips a final word that only describes the type of the value, such as `addr` in `bind_addr`.
fn strip_generic_suffix(name: &str) -> &str {
    const SUFFIXES: [&str; 7] = ["addr", "address", "port", "path", "file", "name", "key"];
    match name.rsplit_once(['_', '-']) {
        Some((stem, suffix)) if SUFFIXES.contains(&suffix) => stem,
        _ => name,
    }
}
