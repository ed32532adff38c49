//! The meaning of each data command. `args` starts with the command's name, and has a length that the table allows.

mod float;
#[cfg(test)]
mod tests;

use annulus_types::counter::parse_number;
use bytes::Bytes;

use crate::args::{
    NOT_AN_INTEGER, OVERFLOW, SYNTAX, database, integer, keyword, shown, wrong_arity,
};
use crate::reply::{Outcome, Reply};
use crate::view::{Entry, View};

/// Redis's limit for a value, beyond which `SETRANGE` gets Redis's error.
const REDIS_VALUE_BYTES: usize = 512 << 20;

pub fn ping(_: &mut View, args: &[Bytes]) -> Outcome {
    match args {
        [_] => Ok(Reply::status("PONG")),
        [_, text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(wrong_arity("ping")),
    }
}

pub fn time(view: &mut View, _: &[Bytes]) -> Outcome {
    let parts = [view.wall_ms / 1_000, view.wall_ms % 1_000 * 1_000];
    Ok(Reply::Array(parts.map(|part| Reply::bulk(part.to_string())).into()))
}

pub fn get(view: &mut View, args: &[Bytes]) -> Outcome {
    Ok(Reply::value(view.get(&args[1]).value))
}

pub fn mget(view: &mut View, args: &[Bytes]) -> Outcome {
    Ok(Reply::Array(args[1..].iter().map(|key| Reply::value(view.get(key).value)).collect()))
}

/// Also `TOUCH`, because a cache counts every read as a use.
pub fn exists(view: &mut View, args: &[Bytes]) -> Outcome {
    Ok(Reply::count(args[1..].iter().filter(|key| view.exists(key)).count()))
}

pub fn type_of(view: &mut View, args: &[Bytes]) -> Outcome {
    Ok(Reply::status(if view.exists(&args[1]) { "string" } else { "none" }))
}

pub fn strlen(view: &mut View, args: &[Bytes]) -> Outcome {
    Ok(Reply::count(view.get(&args[1]).value.map_or(0, |value| value.len())))
}

pub fn getrange(view: &mut View, args: &[Bytes]) -> Outcome {
    let (start, end) = (integer(&args[2])?, integer(&args[3])?);
    let value = view.get(&args[1]).value.unwrap_or_default();
    let offset = |index: i64| {
        let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
        if index < 0 { value.len().saturating_sub(distance) } else { distance }
    };
    let range = offset(start)..offset(end).saturating_add(1).min(value.len());
    let is_empty = range.is_empty() || (start < 0 && start > end);
    // A slice would keep the whole value in memory, uncounted.
    Ok(Reply::Bulk(if is_empty { Bytes::new() } else { Bytes::copy_from_slice(&value[range]) }))
}

pub fn setrange(view: &mut View, args: &[Bytes]) -> Outcome {
    let start = usize::try_from(integer(&args[2])?).map_err(|_| "ERR offset is out of range")?;
    let end = start.saturating_add(args[3].len());
    if args[3].is_empty() {
        return strlen(view, args);
    }
    if end > REDIS_VALUE_BYTES {
        return Err("ERR string exceeds maximum allowed size (proto-max-bulk-len)".to_owned());
    }
    view.check_value_size(end)?;
    let mut value = view.get(&args[1]).value.unwrap_or_default().to_vec();
    let length = value.len().max(end);
    view.count_copy(length)?;
    value.resize(length, 0);
    value[start..end].copy_from_slice(&args[3]);
    view.set_keeping_ttl(&args[1], value.into()).map(|()| Reply::count(length))
}

pub fn append(view: &mut View, args: &[Bytes]) -> Outcome {
    let old = view.get(&args[1]).value.unwrap_or_default();
    let value = [&old[..], &args[2][..]].concat();
    let length = value.len();
    view.count_copy(length)?;
    view.set_keeping_ttl(&args[1], value.into()).map(|()| Reply::count(length))
}

pub fn ttl(view: &mut View, args: &[Bytes], unit_ms: u64) -> Outcome {
    expiry_time(view, args, 0, unit_ms)
}

pub fn expiretime(view: &mut View, args: &[Bytes], unit_ms: u64) -> Outcome {
    let now_ms = view.wall_ms.cast_unsigned();
    expiry_time(view, args, now_ms, unit_ms)
}

/// When the key expires, on a clock that now shows `now_ms`.
fn expiry_time(view: &mut View, args: &[Bytes], now_ms: u64, unit_ms: u64) -> Outcome {
    let entry = view.get(&args[1]);
    Ok(match (entry.value, entry.ttl_ms) {
        (None, _) => Reply::Integer(-2),
        (_, None) => Reply::Integer(-1),
        (_, Some(ttl_ms)) => Reply::count((now_ms + ttl_ms + unit_ms / 2) / unit_ms),
    })
}

/// How a command states an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Ex,
    Px,
    ExAt,
    PxAt,
}

impl Expiry {
    /// Converts `time` to a TTL, which is not positive if the time has passed.
    fn ttl_ms(self, time: i64, wall_ms: i64) -> Option<i64> {
        let ms = time.checked_mul(if matches!(self, Self::Ex | Self::ExAt) { 1_000 } else { 1 })?;
        let at_ms =
            ms.checked_add(if matches!(self, Self::Ex | Self::Px) { wall_ms } else { 0 })?;
        Some(at_ms.saturating_sub(wall_ms))
    }

    fn parse_positive(self, time: &[u8], view: &View, name: &[u8]) -> Outcome<i64> {
        let time = Some(integer(time)?).filter(|time| *time > 0);
        time.and_then(|time| self.ttl_ms(time, view.wall_ms)).ok_or_else(|| invalid_expiry(name))
    }
}

fn invalid_expiry(name: &[u8]) -> String {
    format!("ERR invalid expire time in '{}' command", keyword(name))
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options {
    must_exist: Option<bool>,
    get: bool,
    /// `KEEPTTL` of `SET`, or `PERSIST` of `GETEX`.
    has_ttl_flag: bool,
    ttl_ms: Option<i64>,
}

impl Options {
    fn parse(view: &View, args: &[Bytes], is_set: bool) -> Outcome<Self> {
        let (mut options, mut expiry) = (Self::default(), None);
        let mut rest = args[2 + usize::from(is_set)..].iter();
        while let Some(arg) = rest.next() {
            let mut set_expiry = |kind| match (expiry, rest.next()) {
                (Some((earlier, _)), _) if earlier != kind => Err(SYNTAX),
                (_, time) => time.map(|time| expiry = Some((kind, time))).ok_or(SYNTAX),
            };
            match (keyword(arg).as_str(), is_set) {
                ("nx", true) if options.must_exist != Some(true) => {
                    options.must_exist = Some(false)
                }
                ("xx", true) if options.must_exist != Some(false) => {
                    options.must_exist = Some(true)
                }
                ("get", true) => options.get = true,
                ("keepttl", true) | ("persist", false) => options.has_ttl_flag = true,
                ("ex", _) => set_expiry(Expiry::Ex)?,
                ("px", _) => set_expiry(Expiry::Px)?,
                ("exat", _) => set_expiry(Expiry::ExAt)?,
                ("pxat", _) => set_expiry(Expiry::PxAt)?,
                _ => return Err(SYNTAX.to_owned()),
            }
        }
        match expiry {
            Some(_) if options.has_ttl_flag => return Err(SYNTAX.to_owned()),
            Some((kind, time)) => options.ttl_ms = Some(kind.parse_positive(time, view, &args[0])?),
            None => {}
        }
        Ok(options)
    }
}

pub fn set(view: &mut View, args: &[Bytes]) -> Outcome {
    let (key, value, options) = (&args[1], args[2].clone(), Options::parse(view, args, true)?);
    let old = options.get.then(|| Reply::value(view.get(key).value));
    if options.must_exist.is_some_and(|must_exist| must_exist != view.exists(key)) {
        return Ok(old.unwrap_or(Reply::Null));
    }
    if options.has_ttl_flag {
        view.set_keeping_ttl(key, value)?;
    } else {
        view.set(key, value, options.ttl_ms)?;
    }
    Ok(old.unwrap_or(Reply::OK))
}

pub fn setex(view: &mut View, args: &[Bytes], expiry: Expiry) -> Outcome {
    let ttl_ms = expiry.parse_positive(&args[2], view, &args[0])?;
    view.set(&args[1], args[3].clone(), Some(ttl_ms)).map(|()| Reply::OK)
}

pub fn getset(view: &mut View, args: &[Bytes]) -> Outcome {
    let old = get(view, args)?;
    view.set(&args[1], args[2].clone(), None).map(|()| old)
}

pub fn getdel(view: &mut View, args: &[Bytes]) -> Outcome {
    let old = get(view, args)?;
    del(view, args).map(|_| old)
}

pub fn getex(view: &mut View, args: &[Bytes]) -> Outcome {
    let (options, entry) = (Options::parse(view, args, false)?, view.get(&args[1]));
    if let Some(value) = entry.value.clone()
        && (options.ttl_ms.is_some() || (options.has_ttl_flag && entry.ttl_ms.is_some()))
    {
        view.set(&args[1], value, options.ttl_ms)?;
    }
    Ok(Reply::value(entry.value))
}

fn pairs(args: &[Bytes]) -> Outcome<&[[Bytes; 2]]> {
    match args[1..].as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(wrong_arity(&keyword(&args[0]))),
    }
}

pub fn mset(view: &mut View, args: &[Bytes]) -> Outcome {
    pairs(args)?.iter().try_for_each(|[key, value]| view.set(key, value.clone(), None))?;
    Ok(Reply::OK)
}

/// Also `SETNX`.
pub fn msetnx(view: &mut View, args: &[Bytes]) -> Outcome {
    if pairs(args)?.iter().any(|[key, _]| view.exists(key)) {
        return Ok(Reply::Integer(0));
    }
    mset(view, args).map(|_| Reply::Integer(1))
}

pub fn del(view: &mut View, args: &[Bytes]) -> Outcome {
    let mut deleted = 0;
    for key in &args[1..] {
        if view.exists(key) {
            view.delete(key)?;
            deleted += 1;
        }
    }
    Ok(Reply::Integer(deleted))
}

pub fn rename(view: &mut View, args: &[Bytes]) -> Outcome {
    let entry = view.get(&args[1]);
    let value = entry.value.ok_or("ERR no such key")?;
    if args[1] != args[2] {
        view.delete(&args[1])?;
        view.set(&args[2], value, inherited(entry.ttl_ms))?;
    }
    Ok(Reply::OK)
}

pub fn renamenx(view: &mut View, args: &[Bytes]) -> Outcome {
    if [&args[1], &args[2]].map(|key| view.exists(key)) == [true, true] {
        return Ok(Reply::Integer(0));
    }
    rename(view, args).map(|_| Reply::Integer(1))
}

pub fn copy(view: &mut View, args: &[Bytes]) -> Outcome {
    let (mut options, mut replaces, mut db) = (args[3..].iter(), false, view.db);
    while let Some(option) = options.next() {
        match keyword(option).as_str() {
            "replace" => replaces = true,
            "db" => db = database(options.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX.to_owned()),
        }
    }
    if db != view.db {
        return view.exceed("COPY to another database is unsupported; use GET and SET".to_owned());
    }
    if args[1] == args[2] {
        return Err("ERR source and destination objects are the same".to_owned());
    }
    let is_refused = !replaces && view.exists(&args[2]);
    let Entry { value, ttl_ms, .. } = view.get(&args[1]);
    let Some(value) = value.filter(|_| !is_refused) else { return Ok(Reply::Integer(0)) };
    view.set(&args[2], value, inherited(ttl_ms)).map(|()| Reply::Integer(1))
}

/// The TTL that a key passes on to another. It is positive, because an overdue key still exists.
fn inherited(ttl_ms: Option<u64>) -> Option<i64> {
    ttl_ms.map(|ttl_ms| ttl_ms.max(1).cast_signed())
}

/// The amount that `INCR`, `INCRBY`, `DECR` or `DECRBY` adds.
pub fn delta(args: &[Bytes]) -> Outcome<i64> {
    let amount = args.get(2).map_or(Ok(1), |arg| integer(arg))?;
    let sign = if args[0][..4].eq_ignore_ascii_case(b"decr") { -1 } else { 1 };
    Ok(amount.checked_mul(sign).ok_or("ERR decrement would overflow")?)
}

/// Reads the stored number as a node does, so that the result does not depend on where it is computed.
pub fn incr(view: &mut View, args: &[Bytes]) -> Outcome {
    let delta = delta(args)?;
    let old = view.get(&args[1]).value.map_or(Some(0), |value| parse_number(&value));
    let sum = old.ok_or(NOT_AN_INTEGER)?.checked_add(delta).ok_or(OVERFLOW)?;
    view.set_keeping_ttl(&args[1], sum.to_string().into()).map(|()| Reply::Integer(sum))
}

pub fn incrbyfloat(view: &mut View, args: &[Bytes]) -> Outcome {
    let old = view.get(&args[1]).value.unwrap_or(Bytes::from_static(b"0"));
    let sum = Bytes::from(float::add(&old, &args[2])?);
    view.set_keeping_ttl(&args[1], sum.clone()).map(|()| Reply::Bulk(sum))
}

pub fn expire(view: &mut View, args: &[Bytes], expiry: Expiry) -> Outcome {
    let mut flags = [false; 4];
    for arg in &args[3..] {
        let index = ["nx", "xx", "gt", "lt"]
            .iter()
            .position(|name| arg.eq_ignore_ascii_case(name.as_bytes()));
        flags[index.ok_or_else(|| format!("ERR Unsupported option {}", shown(arg)))?] = true;
    }
    let [nx, xx, gt, lt] = flags;
    if nx && (xx || gt || lt) {
        return Err(
            "ERR NX and XX, GT or LT options at the same time are not compatible".to_owned()
        );
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".to_owned());
    }
    let new =
        expiry.ttl_ms(integer(&args[2])?, view.wall_ms).ok_or_else(|| invalid_expiry(&args[0]))?;
    let entry = view.get(&args[1]);
    let is_refused = match entry.ttl_ms.map(u64::cast_signed) {
        Some(old) => nx || (gt && new <= old) || (lt && new >= old),
        None => xx || gt,
    };
    let Some(value) = entry.value.filter(|_| !is_refused) else { return Ok(Reply::Integer(0)) };
    view.set(&args[1], value, Some(new)).map(|()| Reply::Integer(1))
}

pub fn persist(view: &mut View, args: &[Bytes]) -> Outcome {
    let entry = view.get(&args[1]);
    let (Some(value), Some(_)) = (entry.value, entry.ttl_ms) else { return Ok(Reply::Integer(0)) };
    view.set(&args[1], value, None).map(|()| Reply::Integer(1))
}
