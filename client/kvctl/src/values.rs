//! Keys and values between the command line, the wire and the screen: UTF-8 text, hexadecimal
//! digits or base64, and standard input or a file for what is too much for a line.
//!
//! Does not know any command. Decoding is strict: a digit out of place, a missing digit or bits
//! that no encoder would write are refused instead of guessed at, because a key that is decoded
//! differently twice is two keys. Every failure is a [`BadRequest`](annulus_types::ErrorKind)
//! raised before anything was sent.

use std::io::{self, BufRead, Read};
use std::path::Path;

use annulus_client::Error;
use annulus_runtime::{OnEnd, RealDisk, Tasks, disk};
use annulus_types::limits;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;

/// More than anybody answers to a question.
const LINE_BYTES: u64 = 1024;

/// How keys and values are written on the command line and in tables.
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
    /// The encoding that the two flags ask for.
    ///
    /// # Errors
    /// When both are given.
    pub fn from_flags(hex: bool, base64: bool) -> Result<Self, Error> {
        match (hex, base64) {
            (false, false) => Ok(Self::Text),
            (true, false) => Ok(Self::Hex),
            (false, true) => Ok(Self::Base64),
            (true, true) => Err(Error::bad_request("hex", "--hex and --base64 exclude each other")),
        }
    }

    /// The bytes that `text` stands for; `field` names it in the error.
    ///
    /// # Errors
    /// When `text` is not written in this encoding.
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

    /// Like [`Self::decode`], for keys, whose length has limits that never depend on the cluster.
    ///
    /// # Errors
    /// When `text` is not written in this encoding, or the key is empty or too long.
    pub fn decode_key(self, text: &str) -> Result<Bytes, Error> {
        let key = self.decode("key", text)?;
        let most = limits::KEY_BYTES;
        match key.len() {
            0 => Err(Error::bad_request("key", "a key has at least 1 byte")),
            length if length > most => {
                Err(Error::bad_request("key", format!("{length} bytes, the limit is {most}")))
            }
            _ => Ok(key),
        }
    }

    /// Like [`Self::show`], for what has a line end printed behind it: a carriage return there does no harm.
    #[must_use]
    pub fn show_line(self, bytes: &[u8]) -> (String, bool) {
        match (self, bytes.strip_suffix(b"\r").and_then(printable)) {
            (Self::Text, Some(text)) => (format!("{text}\r"), false),
            _ => self.show(bytes),
        }
    }

    /// `bytes` for a person: in this encoding, or as base64 when they are not text that a terminal
    /// can show. The flag says whether that happened.
    #[must_use]
    pub fn show(self, bytes: &[u8]) -> (String, bool) {
        match (self, printable(bytes)) {
            (Self::Text, Some(text)) => (text.to_owned(), false),
            (Self::Text, None) => (BASE64_STANDARD.encode(bytes), true),
            (Self::Hex, _) => (hex::encode(bytes), false),
            (Self::Base64, _) => (BASE64_STANDARD.encode(bytes), false),
        }
    }
}

/// `bytes` as text when it is UTF-8 without anything that would steer a terminal. A carriage return does,
/// unless a line end follows, as in texts from Windows.
fn printable(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let steers = |(place, c): (usize, char)| match c {
        '\n' | '\t' => false,
        '\r' => !text[place..].starts_with("\r\n"),
        c => c.is_control(),
    };
    (!text.char_indices().any(steers)).then_some(text)
}

/// What is at the ends of a key or value and cannot be seen: the usual reason why it is not what it looks like.
#[must_use]
pub fn unseen(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [.., b'\r', b'\n'] => Some("ends with a Windows line end"),
        [.., b'\n'] => Some("ends with a line end"),
        [.., b'\r'] => Some("ends with a carriage return, as lines of Windows files do"),
        [.., b' ' | b'\t'] => Some("ends with a space"),
        [b' ' | b'\t', ..] => Some("begins with a space"),
        [0xef, 0xbb, 0xbf, ..] => Some("begins with a byte order mark"),
        _ => None,
    }
}

/// The two forms that a byte string has in JSON: text when it is UTF-8, else base64.
#[must_use]
pub fn json_forms(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// All of standard input, as it is; `field` names it in errors.
///
/// # Errors
/// When standard input cannot be read or holds more than `bytes_most`.
pub async fn read_stdin(field: &str, bytes_most: u64) -> Result<Bytes, Error> {
    let read = read_aside(move || {
        let mut bytes = Vec::new();
        // One byte more than allowed, to tell "exactly full" from "too much".
        std::io::stdin().lock().take(bytes_most + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    });
    let failed = |why: String| Error::bad_request(field, format!("standard input: {why}"));
    match read.await {
        Ok(bytes) if bytes.len() as u64 > bytes_most => {
            Err(failed(format!("more than {bytes_most} bytes")))
        }
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(failed(why)),
    }
}

/// The next line of standard input, for the answer to a question; empty at its end.
///
/// # Errors
/// When standard input cannot be read or the line is not text.
pub async fn read_line() -> Result<String, Error> {
    let read = read_aside(|| {
        let mut line = Vec::new();
        std::io::stdin().lock().take(LINE_BYTES).read_until(b'\n', &mut line)?;
        Ok(line)
    });
    let failed =
        |why: String| Error::bad_request("yes", format!("the answer could not be read: {why}"));
    let line = read.await.map_err(failed)?;
    String::from_utf8(line.to_vec()).map_err(|_| failed("it is not text".to_owned()))
}

/// All of a file or pipe; `field` names it in errors.
///
/// # Errors
/// When it cannot be read or holds more than `bytes_most`.
pub async fn read_file(field: &str, path: &Path, bytes_most: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let failed = |why: String| Error::bad_request(field, format!("{}: {why}", path.display()));
    match read_aside(move || read_to_end(&owned, bytes_most)).await {
        Ok(bytes) if bytes.len() as u64 > bytes_most => {
            Err(failed(format!("more than {bytes_most} bytes")))
        }
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(failed(why)),
    }
}

/// At most one byte more than allowed, to tell "exactly full" from "too much".
#[expect(
    clippy::disallowed_methods,
    reason = "a pipe, as shells make of <(…), has no length to read by"
)]
fn read_to_end(path: &Path, bytes_most: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(bytes_most + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// All of a file, nothing if there is none; `field` names it in errors.
///
/// # Errors
/// When the file is there but cannot be read or holds more than `bytes_most`.
pub async fn read_file_if_any(field: &str, path: &Path, bytes_most: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let read = read_aside(move || match disk::read_file(&RealDisk, &owned, bytes_most) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    });
    read.await.map_err(|why| Error::bad_request(field, format!("{}: {why}", path.display())))
}

/// Replaces a file, or makes it: whoever reads it finds the old content or the new one, whole. `field` names
/// it in errors.
///
/// # Errors
/// When the file cannot be written.
pub async fn replace_file(field: &str, path: &Path, content: Bytes) -> Result<(), Error> {
    let owned = path.to_owned();
    let written = read_aside(move || {
        let Some(name) = owned.file_name().and_then(|name| name.to_str()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not the name of a file"));
        };
        // The folder of a bare name is the current one.
        let folder = owned.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or_else(|| Path::new("."));
        disk::replace_file(&RealDisk, folder, name, &content)?;
        Ok(Vec::new())
    });
    let failed = |why: String| Error::bad_request(field, format!("{}: {why}", path.display()));
    written.await.map(|_| ()).map_err(failed)
}

/// Works on a thread of its own: that cannot be interrupted, so a command whose time is up leaves it behind
/// instead of waiting for it.
async fn read_aside(
    read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<Bytes, String> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    Tasks::new()
        .spawn_thread("input", OnEnd::Ignore, move || {
            // Nobody listens any more when the command ran out of time.
            let _ = sender.send(read());
        })
        .map_err(|error| error.to_string())?;
    match receiver.await {
        Ok(Ok(bytes)) => Ok(Bytes::from(bytes)),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the reader ended early".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;

    #[test]
    fn accepts_standard_base64_and_hex_in_either_case() {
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
    fn what_no_encoder_writes_is_refused() {
        for bad in ["Zg", "Zg=", "Z===", "====", "Zh==", "Zm9=", "Zg==Zg==", "Zm-v", "Zm v", "Zmé"]
        {
            assert!(Encoding::Base64.decode("value", bad).is_err(), "{bad}");
        }
        for bad in ["0", "0g", "+1", "0x", " 1", "é"] {
            assert!(Encoding::Hex.decode("value", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_two_flags_exclude_each_other() {
        assert_eq!(Encoding::from_flags(false, false), Ok(Encoding::Text));
        assert_eq!(Encoding::from_flags(true, false), Ok(Encoding::Hex));
        assert_eq!(Encoding::from_flags(false, true), Ok(Encoding::Base64));
        assert!(Encoding::from_flags(true, true).is_err());
    }

    #[test]
    fn keys_have_one_byte_to_the_limit() {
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
    fn what_would_steer_a_terminal_is_shown_as_base64() {
        assert_eq!(Encoding::Text.show("Zoë\n\t1".as_bytes()), ("Zoë\n\t1".to_owned(), false));
        assert_eq!(Encoding::Text.show(b"\x1b[2J"), ("G1sySg==".to_owned(), true));
        assert_eq!(Encoding::Text.show(&[255]), ("/w==".to_owned(), true));
        assert_eq!(Encoding::Hex.show(&[255]), ("ff".to_owned(), false));
        assert_eq!(Encoding::Base64.show(b"f"), ("Zg==".to_owned(), false));
    }

    #[test]
    fn line_ends_of_windows_are_text() {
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
    fn what_cannot_be_seen_is_named() {
        for (bytes, word) in [
            ("5\r\n", "Windows"),
            ("5\n", "line end"),
            ("5\r", "carriage return"),
            ("5 ", "ends with a space"),
            (" 5", "begins with a space"),
            ("\u{feff}5", "byte order mark"),
        ] {
            assert!(unseen(bytes.as_bytes()).unwrap().contains(word), "{bytes:?}");
        }
        assert_eq!((unseen(b"5"), unseen(b""), unseen(b"a b")), (None, None, None));
    }

    #[test]
    fn json_holds_text_when_it_can() {
        assert_eq!(json_forms(b"a\x1b"), (Some("a\x1b".to_owned()), None));
        assert_eq!(json_forms(&[0xc3]), (None, Some("ww==".to_owned())));
    }

    #[tokio::test]
    async fn a_file_is_replaced_and_may_be_absent() {
        use annulus_runtime::Disk;

        let folder = std::env::temp_dir().join(format!("annulus-values-{}", std::process::id()));
        RealDisk.create_dir_all(&folder).unwrap();
        let path = folder.join("kept");
        let none = read_file_if_any("session", &path, 8).await;
        for content in ["first", "second"] {
            let written = replace_file("session", &path, Bytes::from(content)).await;
            assert_eq!(written, Ok(()));
            assert_eq!(read_file_if_any("session", &path, 8).await, Ok(Bytes::from(content)));
        }
        let names = RealDisk.list(&folder).unwrap();
        let too_long = read_file_if_any("session", &path, 5).await;
        let nowhere = replace_file("session", &path.join("below"), Bytes::new()).await;
        RealDisk.remove_dir_all(&folder).unwrap();
        assert_eq!(none, Ok(Bytes::new()));
        assert_eq!(names, ["kept"]);
        for error in [too_long.unwrap_err(), nowhere.unwrap_err()] {
            let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error:?}") };
            assert_eq!(field, "session");
            assert!(message.contains("kept"), "{message}");
        }
    }

    #[tokio::test]
    async fn a_file_is_read_whole_up_to_its_limit() {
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
