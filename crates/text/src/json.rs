//! JSON output: one document per line, and byte strings as text or base64.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Serialize, Serializer};

/// Serializes `view` as one line of JSON, including the newline.
///
/// # Panics
/// If serialization fails. It cannot fail for views, which hold only strings, numbers, lists and objects with string
/// keys.
pub fn json_line<T: Serialize + ?Sized>(view: &T) -> String {
    let mut line = serde_json::to_string(view).expect("views always serialize");
    line.push('\n');
    line
}

/// The plain and `_base64` JSON fields for a byte string. The first is set for UTF-8, otherwise the second.
#[must_use]
pub fn json_forms(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// A byte string for `#[serde(flatten)]`. It becomes the field `NAME` if it is UTF-8, and otherwise `NAME_base64`.
#[derive(Debug)]
pub struct BytesField {
    name: Cow<'static, str>,
    text: String,
}

impl BytesField {
    #[must_use]
    pub fn new(name: &'static str, bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self { name: name.into(), text: text.to_owned() },
            Err(_) => {
                Self { name: format!("{name}_base64").into(), text: BASE64_STANDARD.encode(bytes) }
            }
        }
    }
}

impl Serialize for BytesField {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(&self.name, &self.text)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_uses_base64_only_for_non_utf8() {
        assert_eq!(json_forms(b"a\x1b"), (Some("a\x1b".to_owned()), None));
        assert_eq!(json_forms(&[0xc3]), (None, Some("ww==".to_owned())));
    }
}
