//! The text of a file as people and their editors save it: UTF-8, with a byte order mark or without one, or
//! UTF-16, which some Windows programs write.
//!
//! Nothing is guessed: other encodings have no sign by which they could be told apart, so a file with a byte
//! that is not UTF-8 is refused, with the line where it stands.

use std::borrow::Cow;

/// Why a file is no text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotText {
    /// From 1.
    line: usize,
    why: String,
}

impl std::fmt::Display for NotText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "line {}: {}; save the file as UTF-8", self.line, self.why)
    }
}

impl std::error::Error for NotText {}

/// The text in `bytes`, without its byte order mark.
///
/// # Errors
/// When it is neither UTF-8 nor UTF-16.
pub fn text_of(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // No text for people has a zero byte in UTF-8; what is written in Latin letters has one in every
        // unit of UTF-16.
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

/// `text` with CRLF and CR line ends converted to LF.
pub(crate) fn with_lf(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// The line number of the character that follows `text`.
fn line_after(text: &str) -> usize {
    1 + with_lf(text).matches('\n').count()
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
        let (before, from) = bytes.split_at(error.valid_up_to());
        let line = line_after(&String::from_utf8_lossy(before));
        let byte = from.first().copied().unwrap_or_default();
        NotText { line, why: format!("the byte {byte:#04x} is not UTF-8") }
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'static, str>, NotText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    let broken = |text: &str| NotText {
        line: line_after(text),
        why: "the file begins as UTF-16 and does not go on so".to_owned(),
    };
    for read in char::decode_utf16(pairs.iter().copied().map(unit)) {
        text.push(read.map_err(|_| broken(&text))?);
    }
    if rest.is_empty() { Ok(Cow::Owned(text)) } else { Err(broken(&text)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "{\"key\": \"Zoë 🦀\"}\r\nsecond";

    fn as_utf16(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            as_utf16(&marked, u16::to_le_bytes),
            as_utf16(&marked, u16::to_be_bytes),
            as_utf16(TEXT, u16::to_le_bytes),
            as_utf16(TEXT, u16::to_be_bytes),
        ] {
            assert_eq!(text_of(&bytes).unwrap(), TEXT, "{bytes:?}");
        }
        assert_eq!(text_of(b"").unwrap(), "");
    }

    #[test]
    fn what_is_no_text_is_refused_with_its_line() {
        let latin = text_of(b"one\ntwo\nZo\xeb").unwrap_err();
        assert_eq!(latin.to_string(), "line 3: the byte 0xeb is not UTF-8; save the file as UTF-8");
        assert_eq!(text_of(b"one\rtwo\r\nZo\xeb").unwrap_err(), latin);
        let mut odd = as_utf16("a\nb", u16::to_le_bytes);
        odd.push(b'c');
        assert!(text_of(&odd).unwrap_err().to_string().starts_with("line 2: "));
        assert!(text_of(&[0xff, 0xfe, 0x00, 0xd8, b'a', 0]).is_err(), "half a pair");
    }
}
