//! Converts between Lua values and the arguments and replies of commands, by Redis's rules. It runs no metamethods.

use bytes::Bytes;
use mlua::{Lua, MultiValue, Table, Value};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::limits::{REPLY_BYTES, REQUEST_BYTES, SCRIPT_REPLY_DEPTH};
use crate::reply::{Outcome, Reply};
use crate::view::View;

pub fn sha1_hex(data: &[u8]) -> String {
    hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, data))
}

pub fn to_args(values: &MultiValue, view: &mut View) -> Outcome<Vec<Bytes>> {
    let mut bytes = 0;
    let convert = |value: &Value| match value {
        Value::String(text) => {
            bytes += text.as_bytes().len();
            if bytes > REQUEST_BYTES {
                return view
                    .exceed(format!("a request may have at most {REQUEST_BYTES} bytes; split it"));
            }
            Ok(Bytes::copy_from_slice(&text.as_bytes()))
        }
        Value::Integer(number) => Ok(number_text(*number as f64).into()),
        Value::Number(number) => Ok(number_text(*number).into()),
        _ => Err("ERR Command arguments must be strings or integers".to_owned()),
    };
    values.iter().map(convert).collect()
}

/// The shortest text that reads back as `number`, in the notation that Redis chooses.
fn number_text(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() <= (i64::MAX / 2) as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.to_lowercase();
    };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let last_place = exponent + 1 - digits.bytes().filter(u8::is_ascii_digit).count() as i32;
    let is_plain = (-6..8).contains(&last_place) || (last_place < 0 && exponent.abs() < 4);
    if is_plain { number.to_string() } else { format!("{digits}e{exponent:+}") }
}

pub fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    let tagged = |tag: &str, text: &[u8]| lua.create_table_from([(tag, lua.create_string(text)?)]);
    Ok(match reply {
        Reply::Status(text) => Value::Table(tagged("ok", &text)?),
        Reply::Error(text) => Value::Table(tagged("err", text.as_bytes())?),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(value) => Value::String(lua.create_string(value)?),
        Reply::Text(text) => Value::String(lua.create_string(text)?),
        Reply::Null | Reply::NullArray => Value::Boolean(false),
        Reply::Array(items) | Reply::Map(items) => {
            let table = lua.create_table()?;
            items.into_iter().try_for_each(|item| table.raw_push(to_lua(lua, item)?))?;
            Value::Table(table)
        }
    })
}

/// `bytes` counts the size so far. Tables can share their elements, so a small value can make a huge reply.
pub fn to_reply(value: &Value, depth: usize, bytes: &mut usize) -> mlua::Result<Reply> {
    let reply = match value {
        Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::Boolean(true) => Reply::Integer(1),
        Value::Table(table) => table_reply(table, depth + 1, bytes)?,
        _ => Reply::Null,
    };
    *bytes += if matches!(reply, Reply::Array(_)) { Reply::Null.size() } else { reply.size() };
    if *bytes > REPLY_BYTES {
        return Err(mlua::Error::runtime(format!(
            "its reply may have at most {REPLY_BYTES} bytes"
        )));
    }
    Ok(reply)
}

fn table_reply(table: &Table, depth: usize, bytes: &mut usize) -> mlua::Result<Reply> {
    if depth > SCRIPT_REPLY_DEPTH {
        return Err(mlua::Error::runtime(format!(
            "its reply may nest at most {SCRIPT_REPLY_DEPTH} tables"
        )));
    }
    if let Value::String(text) = table.raw_get("err")? {
        return Ok(Reply::Error(text.to_string_lossy()));
    }
    if let Value::String(text) = table.raw_get("ok")? {
        return Ok(Reply::Status(Bytes::copy_from_slice(&text.as_bytes())));
    }
    for tag in ["double", "map", "set", "big_number", "verbatim_string"] {
        if !table.raw_get::<Value>(tag)?.is_nil() {
            return Err(mlua::Error::runtime(format!(
                "a reply of the type '{tag}' is unsupported"
            )));
        }
    }
    let items = table.sequence_values().map(|item| to_reply(&item?, depth, bytes));
    Ok(Reply::Array(items.collect::<mlua::Result<_>>()?))
}
