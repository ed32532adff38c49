//! Encodes and decodes keys and values (UTF-8, hexadecimal or base64), and reads input from standard input or files.
//!
//! Decoding is strict. Invalid digits, missing digits and non-canonical trailing bits are rejected, because a guess
//! could address the wrong key. Every failure is a [`BadRequest`](annulus_types::ErrorKind). Decoding and reading
//! happen before anything is sent.

use std::io::{self, BufRead, Read};
use std::path::Path;

use annulus_client::Error;
use annulus_runtime::{OnEnd, RealDisk, Tasks, disk};
use annulus_types::limits;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;

/// Maximum length of a reply to a prompt.
const MAX_LINE_BYTES: u64 = 1024;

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

/// The plain and `_base64` JSON fields for a byte string. The first is set for UTF-8, otherwise the second.
#[must_use]
pub fn json_forms(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// Reads all of standard input verbatim, and fails if it exceeds `max_bytes`. `field` names the argument in errors.
pub async fn read_stdin(field: &str, max_bytes: u64) -> Result<Bytes, Error> {
    let read = run_blocking(move || {
        let mut bytes = Vec::new();
        // Read one extra byte to detect oversized input.
        std::io::stdin().lock().take(max_bytes + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    });
    let failed = |why: String| Error::bad_request(field, format!("standard input: {why}"));
    match read.await {
        Ok(bytes) if bytes.len() as u64 > max_bytes => {
            Err(failed(format!("more than {max_bytes} bytes")))
        }
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(failed(why)),
    }
}

/// Reads the reply to a prompt from standard input. Returns an empty string at end of input.
pub async fn read_line() -> Result<String, Error> {
    let read = run_blocking(|| {
        let mut line = Vec::new();
        std::io::stdin().lock().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
        Ok(line)
    });
    let failed =
        |why: String| Error::bad_request("yes", format!("could not read the confirmation: {why}"));
    let line = read.await.map_err(failed)?;
    String::from_utf8(line.to_vec()).map_err(|_| failed("invalid UTF-8".to_owned()))
}

/// Reads a whole file or pipe, and fails if it exceeds `max_bytes`. `field` names the argument in errors.
pub async fn read_file(field: &str, path: &Path, max_bytes: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let failed = |why: String| Error::bad_request(field, format!("{}: {why}", path.display()));
    match run_blocking(move || read_to_end(&owned, max_bytes)).await {
        Ok(bytes) if bytes.len() as u64 > max_bytes => {
            Err(failed(format!("more than {max_bytes} bytes")))
        }
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(failed(why)),
    }
}

/// Reads up to one byte more than `max_bytes`, so that the caller can detect oversized input.
#[expect(
    clippy::disallowed_methods,
    reason = "the path may be a pipe, as with <(…) in a shell, which has no known length"
)]
fn read_to_end(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`read_file`] for a regular file, but returns no bytes if the file does not exist.
pub async fn read_file_if_any(field: &str, path: &Path, max_bytes: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let read = run_blocking(move || match disk::read_file(&RealDisk, &owned, max_bytes) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    });
    read.await.map_err(|why| Error::bad_request(field, format!("{}: {why}", path.display())))
}

/// Atomically replaces or creates a file. `field` names the argument in errors.
pub async fn replace_file(field: &str, path: &Path, content: Bytes) -> Result<(), Error> {
    let owned = path.to_owned();
    let written = run_blocking(move || {
        let Some(name) = owned.file_name().and_then(|name| name.to_str()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a valid file name"));
        };
        // A bare file name refers to the current directory.
        let dir = owned.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or_else(|| Path::new("."));
        disk::replace_file(&RealDisk, dir, name, &content)?;
        Ok(Vec::new())
    });
    let failed = |why: String| Error::bad_request(field, format!("{}: {why}", path.display()));
    written.await.map(|_| ()).map_err(failed)
}

/// Runs blocking I/O on its own thread. The I/O cannot be cancelled, so a command that times out abandons the thread
/// instead of waiting for it.
async fn run_blocking(
    read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<Bytes, String> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    Tasks::new()
        .spawn_thread("input", OnEnd::Ignore, move || {
            // The receiver is gone if the command timed out.
            let _ = sender.send(read());
        })
        .map_err(|error| error.to_string())?;
    match receiver.await {
        Ok(Ok(bytes)) => Ok(Bytes::from(bytes)),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the I/O thread exited unexpectedly".to_owned()),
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

    #[test]
    fn json_uses_base64_only_for_non_utf8() {
        assert_eq!(json_forms(b"a\x1b"), (Some("a\x1b".to_owned()), None));
        assert_eq!(json_forms(&[0xc3]), (None, Some("ww==".to_owned())));
    }

    #[tokio::test]
    async fn replaced_file_reads_back_and_a_missing_file_reads_as_empty() {
        use annulus_runtime::Disk;

        let dir = std::env::temp_dir().join(format!("annulus-values-{}", std::process::id()));
        RealDisk.create_dir_all(&dir).unwrap();
        let path = dir.join("kept");
        let none = read_file_if_any("session", &path, 8).await;
        for content in ["first", "second"] {
            let written = replace_file("session", &path, Bytes::from(content)).await;
            assert_eq!(written, Ok(()));
            assert_eq!(read_file_if_any("session", &path, 8).await, Ok(Bytes::from(content)));
        }
        let names = RealDisk.list(&dir).unwrap();
        let too_long = read_file_if_any("session", &path, 5).await;
        let nowhere = replace_file("session", &path.join("below"), Bytes::new()).await;
        RealDisk.remove_dir_all(&dir).unwrap();
        assert_eq!(none, Ok(Bytes::new()));
        assert_eq!(names, ["kept"]);
        for error in [too_long.unwrap_err(), nowhere.unwrap_err()] {
            let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error:?}") };
            assert_eq!(field, "session");
            assert!(message.contains("kept"), "{message}");
        }
    }

    #[tokio::test]
    async fn file_is_read_whole_up_to_the_limit() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        let text = include_bytes!("../Cargo.toml");
        let read = read_file("file", &path, text.len() as u64).await;
        assert_eq!(read.as_deref(), Ok(&text[..]));
        for (path, limit) in [(path.clone(), text.len() as u64 - 1), (path.join("none"), 1_000)] {
            let error = read_file("file", &path, limit).await.unwrap_err();
            let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error:?}") };
            assert_eq!(field, "file");
            assert!(message.contains("Cargo.toml"), "{message}");
        }
    }
}
