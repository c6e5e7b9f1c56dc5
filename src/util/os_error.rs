//! Formats operating system errors for messages that match Serf's.

use std::io;

/// Formats an OS error as Serf does: with a lowercase first letter and without the error number.
/// For example, `Permission denied (os error 13)` becomes `permission denied`.
pub(crate) fn os_error_message(error: &io::Error) -> String {
    let message = error.to_string();
    let message = message.split(" (os error").next().unwrap_or(&message);
    let mut chars = message.chars();
    let lowercase_initial = chars.next().map(|initial| initial.to_ascii_lowercase());
    lowercase_initial.into_iter().chain(chars).collect()
}
