//! The table of supported commands.

use bytes::Bytes;

use crate::args::{integer, unsupported, wrong_arity};
use crate::reply::{Outcome, Reply};
use crate::strings::{self, Expiry};
use crate::view::View;

#[derive(Debug)]
pub struct Spec {
    pub name: &'static str,
    /// The number of arguments including the name, or the negated minimum.
    arity: isize,
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Runs against a view, also within `MULTI` or a script.
    Data(Keys, Run),
    /// Runs a script against a view, also within `MULTI`.
    Script,
    /// Acts on the connection, the gateway or a whole database.
    Other,
}

type Run = fn(&mut View, &[Bytes]) -> Outcome;

/// Which of the arguments after the name are keys.
#[derive(Clone, Copy, Debug)]
pub enum Keys {
    None,
    First,
    All,
    Alternate,
}

const fn data(name: &'static str, arity: isize, keys: Keys, run: Run) -> Spec {
    Spec { name, arity, kind: Kind::Data(keys, run) }
}

const fn other(name: &'static str, arity: isize) -> Spec {
    Spec { name, arity, kind: Kind::Other }
}

pub static COMMANDS: &[Spec] = &[
    data("get", 2, Keys::First, strings::get),
    data("set", -3, Keys::First, strings::set),
    data("setex", 4, Keys::First, |view, args| strings::setex(view, args, Expiry::Ex)),
    data("psetex", 4, Keys::First, |view, args| strings::setex(view, args, Expiry::Px)),
    data("setnx", 3, Keys::First, strings::msetnx),
    data("getset", 3, Keys::First, strings::getset),
    data("getdel", 2, Keys::First, strings::getdel),
    data("getex", -2, Keys::First, strings::getex),
    data("mget", -2, Keys::All, strings::mget),
    data("mset", -3, Keys::Alternate, strings::mset),
    data("msetnx", -3, Keys::Alternate, strings::msetnx),
    data("strlen", 2, Keys::First, strings::strlen),
    data("incr", 2, Keys::First, strings::incr),
    data("incrby", 3, Keys::First, strings::incr),
    data("decr", 2, Keys::First, strings::incr),
    data("decrby", 3, Keys::First, strings::incr),
    data("del", -2, Keys::All, strings::del),
    data("unlink", -2, Keys::All, strings::del),
    data("exists", -2, Keys::All, strings::exists),
    data("type", 2, Keys::First, strings::type_of),
    data("rename", 3, Keys::All, strings::rename),
    data("expire", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::Ex)),
    data("pexpire", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::Px)),
    data("expireat", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::ExAt)),
    data("pexpireat", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::PxAt)),
    data("persist", 2, Keys::First, strings::persist),
    data("ttl", 2, Keys::First, |view, args| strings::ttl(view, args, 1_000)),
    data("pttl", 2, Keys::First, |view, args| strings::ttl(view, args, 1)),
    data("ping", -1, Keys::None, strings::ping),
    data("echo", 2, Keys::None, strings::ping),
    data("time", 1, Keys::None, strings::time),
    // Within `MULTI` it has no effect. Otherwise the session handles it.
    data("unwatch", 1, Keys::None, |_, _| Ok(Reply::OK)),
    Spec { name: "eval", arity: -3, kind: Kind::Script },
    Spec { name: "evalsha", arity: -3, kind: Kind::Script },
    other("multi", 1),
    other("exec", 1),
    other("discard", 1),
    other("watch", -2),
    other("script", -2),
    other("scan", -2),
    other("keys", 2),
    other("dbsize", 1),
    other("flushdb", -1),
    other("flushall", -1),
    other("hello", -1),
    other("auth", -2),
    other("select", 2),
    other("quit", -1),
    other("info", -1),
    other("client", -2),
    other("command", -1),
];

impl Spec {
    pub fn find(name: &[u8]) -> Option<&'static Self> {
        COMMANDS.iter().find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
    }
}

/// A supported command with a valid number of arguments.
#[derive(Debug)]
pub struct Command {
    pub spec: &'static Spec,
    pub args: Vec<Bytes>,
    /// The source of a script, once it has been looked up and found.
    pub script: Option<Bytes>,
}

impl Command {
    /// `args` must not be empty.
    pub fn parse(args: Vec<Bytes>) -> Outcome<Self> {
        let spec = Spec::find(&args[0]).ok_or_else(|| unsupported("command", &args[0]))?;
        let least = spec.arity.unsigned_abs();
        if args.len() < least || (args.len() > least && spec.arity > 0) {
            return Err(wrong_arity(spec.name));
        }
        Ok(Self { spec, args, script: None })
    }

    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (keys, step) = match self.spec.kind {
            Kind::Data(Keys::None, _) | Kind::Other => (&[][..], 1),
            Kind::Data(Keys::First, _) => (&self.args[1..2], 1),
            Kind::Data(Keys::All, _) => (&self.args[1..], 1),
            Kind::Data(Keys::Alternate, _) => (&self.args[1..], 2),
            Kind::Script => (self.script_args().map_or(&[][..], |(keys, _)| keys), 1),
        };
        keys.iter().step_by(step)
    }

    /// `KEYS` and `ARGV` of `EVAL` or `EVALSHA`.
    pub fn script_args(&self) -> Outcome<(&[Bytes], &[Bytes])> {
        let count = usize::try_from(integer(&self.args[2])?)
            .map_err(|_| "ERR Number of keys can't be negative")?;
        Ok(self.args[3..]
            .split_at_checked(count)
            .ok_or("ERR Number of keys can't be greater than number of args")?)
    }

    /// The memory that the arguments take.
    pub fn size(&self) -> usize {
        self.args.iter().map(|arg| size_of::<Bytes>() + arg.len()).sum()
    }
}
