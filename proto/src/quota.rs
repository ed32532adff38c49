//! Shows quotas to people.
//!
//! Invariant: two different prefixes or keys never have the same text, and no text has an invisible character.

use crate::v1;

impl v1::Quota {
    /// Whether the quota does more than count.
    #[must_use]
    pub fn has_limit(&self) -> bool {
        self.max_bytes.is_some() || self.max_keys.is_some()
    }

    /// The prefix as one line of text, for messages and metric labels. Invalid UTF-8, backslashes and invisible
    /// characters are escaped.
    #[must_use]
    pub fn label(&self) -> String {
        printable(&self.prefix)
    }
}

/// Escapes invalid UTF-8, backslashes and invisible characters, so that a key cannot pass as another one.
#[must_use]
pub fn printable(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\'' => text.push(character),
                // Unicode classes these as letters or symbols, but they are blank.
                '\u{115f}' | '\u{1160}' | '\u{2800}' | '\u{3164}' | '\u{ffa0}' => {
                    text.extend(character.escape_unicode());
                }
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}
