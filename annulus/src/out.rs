//! Print macros that ignore write errors, and quoting for printed commands.
//!
//! The standard macros panic on a closed pipe, as in `annulus … | head`. These macros shadow them throughout the crate.

use std::fmt::Arguments;
use std::io::Write;
use std::path::Path;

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
    // There is nowhere to report a failure.
    let _ = if is_err {
        std::io::stderr().lock().write_fmt(text)
    } else {
        let mut out = std::io::stdout().lock();
        out.write_fmt(text).and_then(|()| out.flush())
    };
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
