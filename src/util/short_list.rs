//! Shortens the lists of names in messages, which can be as long as the cluster is large.

/// The first `count_max` items, and how many follow them.
pub(crate) fn first_items<T>(
    items: impl IntoIterator<Item = T>,
    count_max: usize,
) -> (Vec<T>, usize) {
    let mut items = items.into_iter();
    let listed = items.by_ref().take(count_max).collect();
    (listed, items.count())
}

/// Formats up to `count_max` names as "a, b" or as "a, b and 3 more".
pub(crate) fn format_first_names(
    names: impl IntoIterator<Item = impl AsRef<str>>,
    count_max: usize,
) -> String {
    let (listed, omitted_count) = first_items(names, count_max);
    let listed: Vec<&str> = listed.iter().map(AsRef::as_ref).collect();
    match omitted_count {
        0 => listed.join(", "),
        _ => format!("{} and {omitted_count} more", listed.join(", ")),
    }
}
