//! What `snapshot inspect` and `snapshot restore` say about a snapshot of Consul.

use crate::text::printable;

/// The paragraph that names what is not taken over as it is. Empty: there is nothing.
pub(super) fn differences(notes: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let lines = notes.into_iter().map(|note| format!("  {}\n", printable(note.as_ref(), &[])));
    match lines.collect::<String>() {
        lines if lines.is_empty() => lines,
        lines => format!("\nThis snapshot is from Consul. Left out or changed:\n{lines}"),
    }
}
