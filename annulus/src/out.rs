//! Print macros that never panic, and quoting for printed commands.
//!
//! The standard macros panic on a closed pipe, as in `annulus … | head`. These macros shadow them throughout the crate.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::OnceLock;

/// The first failed write to standard output.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Quotes a path for the shell, if necessary.
pub(crate) fn shell_quote(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+=:,@%".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Writes to standard output, or to standard error if `is_err` is set.
pub(crate) fn write(text: Arguments<'_>, is_err: bool) {
    if is_err {
        // There is nowhere to report a failure.
        let _ = io::stderr().lock().write_fmt(text);
    } else {
        let mut out = io::stdout().lock();
        record(out.write_fmt(text).and_then(|()| out.flush()));
    }
}

/// Records the result of a write to standard output. A reader may close its pipe when it has seen enough.
pub(crate) fn record(written: io::Result<()>) {
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
    {
        let _ = FAILURE.set(error);
    }
}

/// Turns a command's success into exit code 4 if its output was lost, as `kvctl` does.
pub(crate) fn checked(code: ExitCode) -> ExitCode {
    match FAILURE.get() {
        Some(error) if code == ExitCode::SUCCESS => {
            write(format_args!("annulus: cannot write to standard output: {error}\n"), true);
            ExitCode::from(4)
        }
        _ => code,
    }
}

macro_rules! print {
    ($($text:tt)*) => { $crate::out::write(format_args!($($text)*), false) };
}

macro_rules! println {
    ($($text:tt)*) => { $crate::out::write(format_args!("{}\n", format_args!($($text)*)), false) };
}

macro_rules! eprintln {
    ($($text:tt)*) => { $crate::out::write(format_args!("{}\n", format_args!($($text)*)), true) };
}

macro_rules! eprint {
    ($($text:tt)*) => { $crate::out::write(format_args!($($text)*), true) };
}
