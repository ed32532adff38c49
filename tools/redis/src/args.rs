//! Reads the arguments of commands as Redis does, with its error messages.

use std::borrow::Cow;

use annulus_types::counter::parse_number;

use crate::limits::DATABASES;
use crate::reply::Outcome;

pub const SYNTAX: &str = "ERR syntax error";
pub const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub const OVERFLOW: &str = "ERR increment or decrement would overflow";

/// Accepts only the canonical form, without a plus sign or leading zeros.
pub fn integer(arg: &[u8]) -> Outcome<i64> {
    let is_canonical = matches!(arg, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    parse_number(arg).filter(|_| is_canonical).ok_or_else(|| NOT_AN_INTEGER.to_owned())
}

/// The index of a database.
pub fn database(arg: &[u8]) -> Outcome<u8> {
    let index = i32::try_from(integer(arg)?)
        .map_err(|_| "ERR value is out of range, value must between -2147483648 and 2147483647")?;
    u8::try_from(index)
        .ok()
        .filter(|db| i64::from(*db) < DATABASES)
        .ok_or_else(|| "ERR DB index is out of range".to_owned())
}

/// The start of an argument, for an error message.
pub fn shown(arg: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&arg[..arg.len().min(128)])
}

/// An argument in lower case, for matching against keywords.
pub fn keyword(arg: &[u8]) -> String {
    shown(arg).to_ascii_lowercase()
}

pub fn wrong_arity(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

/// Libraries recognise the first words, and then try an older command.
pub fn unsupported(what: &str, name: &[u8]) -> String {
    format!(
        "ERR unknown {what} '{}': unsupported by the Annulus gateway; see docs/redis.md",
        shown(name)
    )
}
