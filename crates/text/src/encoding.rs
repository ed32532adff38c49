//! Encodes and decodes keys and values (UTF-8, hexadecimal or base64).
//!
//! Decoding is strict. Invalid digits, missing digits and non-canonical trailing bits are rejected, because a guess
//! could address the wrong key. Every failure is a [`BadRequest`](annulus_types::ErrorKind). Decoding
//! happens before anything is sent.

use annulus_types::{Error, limits};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;

/// Encoding of keys and values in arguments and tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8.
    Text,
    /// Two hexadecimal digits per byte.
    Hex,
    /// RFC 4648 with padding.
    Base64,
}

impl Encoding {
    /// The encoding that `--hex` and `--base64` select. Fails if both are given.
    pub fn from_flags(hex: bool, base64: bool) -> Result<Self, Error> {
        match (hex, base64) {
            (false, false) => Ok(Self::Text),
            (true, false) => Ok(Self::Hex),
            (false, true) => Ok(Self::Base64),
            (true, true) => {
                Err(Error::bad_request("hex", "use either --hex or --base64, not both"))
            }
        }
    }

    /// Decodes `text`. `field` names the argument in errors.
    pub fn decode(self, field: &str, text: &str) -> Result<Bytes, Error> {
        let decoded = match self {
            Self::Text => Ok(text.as_bytes().to_vec()),
            Self::Hex => hex::decode(text)
                .map_err(|_| "expected pairs of hexadecimal digits (0-9, a-f)".to_owned()),
            Self::Base64 => BASE64_STANDARD.decode(text).map_err(|error| {
                format!("expected base64 (A-Z, a-z, 0-9, + and /, padded with =): {error}")
            }),
        };
        decoded.map(Bytes::from).map_err(|why| Error::bad_request(field, why))
    }

    /// Like [`Self::decode`], but also rejects an empty or oversized key. The key size limit is the same in every
    /// cluster.
    pub fn decode_key(self, text: &str) -> Result<Bytes, Error> {
        let key = self.decode("key", text)?;
        let max = limits::KEY_BYTES;
        match key.len() {
            0 => Err(Error::bad_request("key", "must not be empty")),
            length if length > max => {
                Err(Error::bad_request("key", format!("{length} bytes, the limit is {max}")))
            }
            _ => Ok(key),
        }
    }

    /// Like [`Self::show`], for text that is printed before a newline, where a trailing carriage return is harmless.
    #[must_use]
    pub fn show_line(self, bytes: &[u8]) -> (String, bool) {
        match (self, bytes.strip_suffix(b"\r").and_then(printable)) {
            (Self::Text, Some(text)) => (format!("{text}\r"), false),
            _ => self.show(bytes),
        }
    }

    /// Encodes `bytes` for display. Text that a terminal cannot show safely falls back to base64, and the returned flag
    /// is then true.
    #[must_use]
    pub fn show(self, bytes: &[u8]) -> (String, bool) {
        match (self, printable(bytes)) {
            (Self::Text, Some(text)) => (text.to_owned(), false),
            (Self::Text, None) => (BASE64_STANDARD.encode(bytes), true),
            (Self::Hex, _) => (hex::encode(bytes), false),
            (Self::Base64, _) => (BASE64_STANDARD.encode(bytes), false),
        }
    }

    /// Like [`Self::show`], but marks the fallback to base64, and keeps the text on one line so that it cannot pass for
    /// another row.
    #[must_use]
    pub fn cell(self, bytes: &[u8]) -> (String, bool) {
        let (text, is_base64) = self.show(bytes);
        let marker = if is_base64 { "base64:" } else { "" };
        (format!("{marker}{}", text.replace('\n', "\\n").replace('\r', "\\r")), is_base64)
    }
}

/// Returns `bytes` as text if it is UTF-8 without control characters other than tab, LF and CRLF.
fn printable(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let is_control = |(place, c): (usize, char)| match c {
        '\n' | '\t' => false,
        '\r' => !text[place..].starts_with("\r\n"),
        c => c.is_control(),
    };
    (!text.char_indices().any(is_control)).then_some(text)
}

/// Describes invisible characters at either end of a key or value, a common cause of unexpected mismatches.
#[must_use]
pub fn invisible_chars(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [.., b'\r', b'\n'] => Some("ends with a Windows line ending (CRLF)"),
        [.., b'\n'] => Some("ends with a newline"),
        [.., b'\r'] => Some("ends with a carriage return, as lines of Windows files do"),
        [.., b' ' | b'\t'] => Some("ends with a space"),
        [b' ' | b'\t', ..] => Some("begins with a space"),
        [0xef, 0xbb, 0xbf, ..] => Some("begins with a byte order mark"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;

    #[test]
    fn standard_base64_and_upper_or_lower_case_hex_are_decoded() {
        for (encoding, text, bytes) in [
            (Encoding::Base64, "", &b""[..]),
            (Encoding::Base64, "Zg==", b"f"),
            (Encoding::Base64, "+/8=", b"\xfb\xff"),
            (Encoding::Hex, "", b""),
            (Encoding::Hex, "00fFA9", b"\x00\xff\xa9"),
        ] {
            assert_eq!(encoding.decode("value", text).as_deref(), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn malformed_or_non_canonical_hex_and_base64_are_rejected() {
        for bad in ["Zg", "Zg=", "Z===", "====", "Zh==", "Zm9=", "Zg==Zg==", "Zm-v", "Zm v", "Zmé"]
        {
            assert!(Encoding::Base64.decode("value", bad).is_err(), "{bad}");
        }
        for bad in ["0", "0g", "+1", "0x", " 1", "é"] {
            assert!(Encoding::Hex.decode("value", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn hex_and_base64_are_mutually_exclusive() {
        assert_eq!(Encoding::from_flags(false, false), Ok(Encoding::Text));
        assert_eq!(Encoding::from_flags(true, false), Ok(Encoding::Hex));
        assert_eq!(Encoding::from_flags(false, true), Ok(Encoding::Base64));
        assert!(Encoding::from_flags(true, true).is_err());
    }

    #[test]
    fn empty_and_oversized_keys_are_rejected() {
        let longest = "k".repeat(limits::KEY_BYTES);
        assert_eq!(Encoding::Text.decode_key(&longest).map(|key| key.len()), Ok(4096));
        assert_eq!(Encoding::Hex.decode_key("ff00").as_deref(), Ok(&[255u8, 0][..]));
        for bad in ["", &format!("{longest}k")] {
            let refused = Encoding::Text.decode_key(bad).map_err(|error| error.kind);
            assert!(
                matches!(&refused, Err(ErrorKind::BadRequest { field, .. }) if field == "key"),
                "{refused:?}"
            );
        }
    }

    #[test]
    fn control_characters_are_shown_as_base64() {
        assert_eq!(Encoding::Text.show("Zoë\n\t1".as_bytes()), ("Zoë\n\t1".to_owned(), false));
        assert_eq!(Encoding::Text.show(b"\x1b[2J"), ("G1sySg==".to_owned(), true));
        assert_eq!(Encoding::Text.show(&[255]), ("/w==".to_owned(), true));
        assert_eq!(Encoding::Hex.show(&[255]), ("ff".to_owned(), false));
        assert_eq!(Encoding::Base64.show(b"f"), ("Zg==".to_owned(), false));
    }

    #[test]
    fn crlf_is_printable_but_a_bare_cr_is_not() {
        let lines = "one\r\ntwo\r\n";
        assert_eq!(Encoding::Text.show(lines.as_bytes()), (lines.to_owned(), false));
        for hides in ["secret\rshown", "key\r"] {
            assert!(Encoding::Text.show(hides.as_bytes()).1, "{hides:?}");
        }
        assert_eq!(Encoding::Text.show_line(b"word\r"), ("word\r".to_owned(), false));
        assert!(Encoding::Text.show_line(b"secret\rshown\r").1);
        assert_eq!(Encoding::Hex.show_line(b"\r"), ("0d".to_owned(), false));
    }

    #[test]
    fn invisible_characters_at_either_end_of_a_value_are_described() {
        for (bytes, word) in [
            ("5\r\n", "Windows"),
            ("5\n", "newline"),
            ("5\r", "carriage return"),
            ("5 ", "ends with a space"),
            (" 5", "begins with a space"),
            ("\u{feff}5", "byte order mark"),
        ] {
            assert!(invisible_chars(bytes.as_bytes()).unwrap().contains(word), "{bytes:?}");
        }
        assert_eq!(
            (invisible_chars(b"5"), invisible_chars(b""), invisible_chars(b"a b")),
            (None, None, None)
        );
    }
}
