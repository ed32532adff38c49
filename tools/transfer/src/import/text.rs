//! Streams a text file as UTF-8 and counts its lines, which may end in LF, CRLF or CR.
//!
//! A byte order mark decides the encoding, then `--encoding`, then a guess. Decoding is strict: invalid bytes are an
//! error with their line, never a replacement character.

use std::io::{self, BufRead, BufReader, Read};
use std::rc::Rc;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

use super::content::{Content, foreign_format};
use super::failure::Failure;
use crate::record::Notes;

const BUFFER_BYTES: usize = 64 * 1024;
/// The guess looks at this much of each run of non-ASCII bytes.
const MAX_RUN_BYTES: usize = 64;
/// Windows-1252 assigns no character to these bytes.
const UNASSIGNED: [u8; 5] = [0x81, 0x8d, 0x8f, 0x90, 0x9d];

/// Looks up a text encoding by a label such as `windows-1251`.
pub fn parse_encoding(label: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or_else(|| "expected a name such as utf-8, windows-1251 or shift_jis".to_owned())
}

pub struct Text {
    content: Rc<Content>,
    encoding: &'static Encoding,
    file: BufReader<Box<dyn Read>>,
    decoder: Decoder,
    /// The decoder's state after it produced `decoded`. `None` if there is more to decode.
    end: Option<DecoderResult>,
    decoded: Vec<u8>,
    offset: usize,
    line: u64,
    previous: u8,
}

impl Text {
    pub fn open(
        content: Content,
        encoding: Option<&'static Encoding>,
        notes: &mut Notes,
    ) -> Result<Self, Failure> {
        let detected = detect(&content, encoding)?;
        let (name, has_mark) = (detected.name(), Encoding::for_bom(&content.start()?).is_some());
        match encoding {
            Some(chosen) if chosen != detected => {
                notes.add(format!("ignored --encoding, because the byte order mark says {name}"));
            }
            None if detected == WINDOWS_1252 => {
                notes.add("the file is not UTF-8 and was read as Windows-1252 (see --encoding)");
            }
            None if detected != UTF_8 && !has_mark => notes
                .add(format!("the file has zero bytes and was read as {name} (see --encoding)")),
            _ => {}
        }
        Ok(Self::new(Rc::new(content), detected))
    }

    fn new(content: Rc<Content>, encoding: &'static Encoding) -> Self {
        Self {
            file: content.reader(),
            content,
            encoding,
            decoder: encoding.new_decoder_with_bom_removal(),
            end: None,
            decoded: Vec::new(),
            offset: 0,
            line: 1,
            previous: 0,
        }
    }

    /// Another reader of the same text, from its start.
    pub fn reopen(&self) -> Self {
        Self::new(Rc::clone(&self.content), self.encoding)
    }

    /// The line of the next byte, counted from 1.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// The next byte, or `None` at the end of the file.
    pub fn peek(&mut self) -> Result<Option<u8>, Failure> {
        if self.offset == self.decoded.len() {
            self.refill()?;
        }
        Ok(self.decoded.get(self.offset).copied())
    }

    /// Consumes the byte that [`Self::peek`] returned.
    pub fn advance(&mut self) {
        let byte = self.decoded[self.offset];
        self.line += u64::from(byte == b'\r' || (byte == b'\n' && self.previous != b'\r'));
        self.previous = byte;
        self.offset += 1;
    }

    /// Like [`Self::peek`], after consuming whitespace.
    pub fn skip_whitespace(&mut self) -> Result<Option<u8>, Failure> {
        while self.peek()?.is_some_and(|byte| byte.is_ascii_whitespace()) {
            self.advance();
        }
        self.peek()
    }

    #[cold]
    fn refill(&mut self) -> Result<(), Failure> {
        self.decoded.clear();
        self.offset = 0;
        while self.decoded.is_empty() && self.end.is_none() {
            let raw =
                self.file.fill_buf().map_err(|error| Failure::read(&self.content.name, &error))?;
            let is_last = raw.is_empty();
            self.decoded.resize(BUFFER_BYTES, 0);
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(raw, &mut self.decoded, is_last);
            self.file.consume(read);
            self.decoded.truncate(written);
            if is_last || matches!(result, DecoderResult::Malformed(..)) {
                self.end = Some(result);
            }
        }
        if self.decoded.is_empty() && matches!(self.end, Some(DecoderResult::Malformed(..))) {
            return Err(format!(
                "line {}: the text is not valid {}; save the file as UTF-8, or pass its --encoding",
                self.line,
                self.encoding.name()
            )
            .into());
        }
        Ok(())
    }
}

fn detect(
    content: &Content,
    chosen: Option<&'static Encoding>,
) -> Result<&'static Encoding, Failure> {
    let start = content.start()?;
    if let Some(what) = foreign_format(&start) {
        return Err(format!("line 1: the file is {what}").into());
    }
    match (&start[..], Encoding::for_bom(&start).map(|(marked, _)| marked).or(chosen)) {
        ([0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..], _) => {
            Err("line 1: UTF-32 is not supported; save the file as UTF-8".into())
        }
        (_, Some(encoding)) => Ok(encoding),
        ([1..=255, 0, ..], None) => Ok(UTF_16LE),
        ([0, 1..=255, ..], None) => Ok(UTF_16BE),
        _ => {
            let is_western = is_windows_1252(&mut content.reader())
                .map_err(|error| Failure::read(&content.name, &error))?;
            Ok(if is_western { WINDOWS_1252 } else { UTF_8 })
        }
    }
}

/// Whether the file looks like Windows-1252: it has runs of non-ASCII bytes, none of which is UTF-8, and they are
/// mostly short. Western text has isolated accents, whereas other scripts have whole words of such bytes.
fn is_windows_1252(file: &mut impl BufRead) -> io::Result<bool> {
    let (mut run, mut short_runs, mut long_runs) = (Vec::new(), 0u64, 0u64);
    loop {
        let chunk = file.fill_buf()?;
        let length = chunk.len();
        // A space ends the last run.
        let bytes: &[u8] = if chunk.is_ascii() { b" " } else { chunk };
        for &byte in bytes {
            if !byte.is_ascii() {
                run.extend((run.len() < MAX_RUN_BYTES).then_some(byte));
            } else if !run.is_empty() {
                let is_utf8 = match std::str::from_utf8(&run) {
                    Ok(_) => true,
                    Err(error) => run.len() == MAX_RUN_BYTES && error.error_len().is_none(),
                };
                if is_utf8 || run.iter().any(|byte| UNASSIGNED.contains(byte)) {
                    return Ok(false);
                }
                *(if run.len() < 3 { &mut short_runs } else { &mut long_runs }) += 1;
                run.clear();
            }
        }
        if length == 0 {
            return Ok(short_runs + long_runs > 0 && long_runs <= short_runs.max(1));
        }
        file.consume(length);
    }
}
