//! Decodes text files: UTF-8 with or without a byte order mark, or UTF-16, which some Windows programs write.
//!
//! Other encodings cannot be detected reliably, so invalid UTF-8 is rejected with its line number.

use std::borrow::Cow;

/// The error for a file that is neither UTF-8 nor UTF-16.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotText {
    /// The 1-based number of the line with the invalid bytes.
    line: usize,
    why: String,
}

impl std::fmt::Display for NotText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "line {}: {}; save the file as UTF-8", self.line, self.why)
    }
}

impl std::error::Error for NotText {}

/// Decodes `bytes` as UTF-8 or UTF-16, and strips the byte order mark.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // UTF-8 text has no zero bytes, whereas Latin text in UTF-16 has one in every code unit.
        [first, 0, ..] if *first != 0 => utf16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

/// Converts CRLF and CR line endings to LF.
pub fn with_lf(text: &str) -> String {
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
    let broken = |text: &str| NotText { line: line_after(text), why: "invalid UTF-16".to_owned() };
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
    fn utf8_and_utf16_are_decoded_with_or_without_a_bom() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            as_utf16(&marked, u16::to_le_bytes),
            as_utf16(&marked, u16::to_be_bytes),
            as_utf16(TEXT, u16::to_le_bytes),
            as_utf16(TEXT, u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(&bytes).unwrap(), TEXT, "{bytes:?}");
        }
        assert_eq!(decode_text(b"").unwrap(), "");
    }

    #[test]
    fn invalid_text_is_rejected_with_its_line_number() {
        let latin = decode_text(b"one\ntwo\nZo\xeb").unwrap_err();
        assert_eq!(latin.to_string(), "line 3: the byte 0xeb is not UTF-8; save the file as UTF-8");
        assert_eq!(decode_text(b"one\rtwo\r\nZo\xeb").unwrap_err(), latin);
        let mut odd = as_utf16("a\nb", u16::to_le_bytes);
        odd.push(b'c');
        assert!(decode_text(&odd).unwrap_err().to_string().starts_with("line 2: "));
        assert!(decode_text(&[0xff, 0xfe, 0x00, 0xd8, b'a', 0]).is_err(), "unpaired surrogate");
    }
}
