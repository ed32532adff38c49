//! The table of supported commands.

use bytes::Bytes;

use crate::args::{database, integer, unsupported, wrong_arity};
use crate::reply::{Outcome, Reply};
use crate::strings::{self, Expiry};
use crate::view::View;

#[derive(Debug)]
pub struct Spec {
    pub name: &'static str,
    /// The number of arguments including the name, or the negated minimum.
    arity: isize,
    pub kind: Kind,
    /// True for a command of a job that cannot change a key.
    pub is_read_only: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Runs against a view, also within `MULTI` or a script.
    Data(Keys, Run),
    /// Runs a script against a view, also within `MULTI`.
    Script,
    /// Uses no keys, and changes at most the connection. Within `MULTI`, it runs once the block has committed.
    Connection,
    /// Acts on the connection, the gateway or a whole database, and is not allowed within `MULTI`.
    Other,
}

type Run = fn(&mut View, &[Bytes]) -> Outcome;

/// Which of the arguments after the name are keys.
#[derive(Clone, Copy, Debug)]
pub enum Keys {
    None,
    First,
    FirstTwo,
    All,
    Alternate,
}

const fn read(name: &'static str, arity: isize, keys: Keys, run: Run) -> Spec {
    Spec { name, arity, kind: Kind::Data(keys, run), is_read_only: true }
}

const fn write(name: &'static str, arity: isize, keys: Keys, run: Run) -> Spec {
    Spec { name, arity, kind: Kind::Data(keys, run), is_read_only: false }
}

const fn script(name: &'static str, is_read_only: bool) -> Spec {
    Spec { name, arity: -3, kind: Kind::Script, is_read_only }
}

const fn connection(name: &'static str, arity: isize) -> Spec {
    Spec { name, arity, kind: Kind::Connection, is_read_only: true }
}

const fn other(name: &'static str, arity: isize) -> Spec {
    Spec { name, arity, kind: Kind::Other, is_read_only: false }
}

pub static COMMANDS: &[Spec] = &[
    read("get", 2, Keys::First, strings::get),
    write("set", -3, Keys::First, strings::set),
    write("setex", 4, Keys::First, |view, args| strings::setex(view, args, Expiry::Ex)),
    write("psetex", 4, Keys::First, |view, args| strings::setex(view, args, Expiry::Px)),
    write("setnx", 3, Keys::First, strings::msetnx),
    write("getset", 3, Keys::First, strings::getset),
    write("getdel", 2, Keys::First, strings::getdel),
    write("getex", -2, Keys::First, strings::getex),
    read("mget", -2, Keys::All, strings::mget),
    write("mset", -3, Keys::Alternate, strings::mset),
    write("msetnx", -3, Keys::Alternate, strings::msetnx),
    read("strlen", 2, Keys::First, strings::strlen),
    read("getrange", 4, Keys::First, strings::getrange),
    write("setrange", 4, Keys::First, strings::setrange),
    write("append", 3, Keys::First, strings::append),
    write("incrbyfloat", 3, Keys::First, strings::incrbyfloat),
    write("incr", 2, Keys::First, strings::incr),
    write("incrby", 3, Keys::First, strings::incr),
    write("decr", 2, Keys::First, strings::incr),
    write("decrby", 3, Keys::First, strings::incr),
    write("del", -2, Keys::All, strings::del),
    write("unlink", -2, Keys::All, strings::del),
    read("exists", -2, Keys::All, strings::exists),
    read("touch", -2, Keys::All, strings::exists),
    read("type", 2, Keys::First, strings::type_of),
    write("rename", 3, Keys::All, strings::rename),
    write("renamenx", 3, Keys::All, strings::renamenx),
    write("copy", -3, Keys::FirstTwo, strings::copy),
    write("expire", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::Ex)),
    write("pexpire", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::Px)),
    write("expireat", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::ExAt)),
    write("pexpireat", -3, Keys::First, |view, args| strings::expire(view, args, Expiry::PxAt)),
    write("persist", 2, Keys::First, strings::persist),
    read("ttl", 2, Keys::First, |view, args| strings::ttl(view, args, 1_000)),
    read("pttl", 2, Keys::First, |view, args| strings::ttl(view, args, 1)),
    read("expiretime", 2, Keys::First, |view, args| strings::expiretime(view, args, 1_000)),
    read("pexpiretime", 2, Keys::First, |view, args| strings::expiretime(view, args, 1)),
    read("ping", -1, Keys::None, strings::ping),
    read("echo", 2, Keys::None, strings::ping),
    read("time", 1, Keys::None, strings::time),
    // Within `MULTI` it has no effect. Otherwise the session handles it.
    read("unwatch", 1, Keys::None, |_, _| Ok(Reply::OK)),
    script("eval", false),
    script("evalsha", false),
    script("eval_ro", true),
    script("evalsha_ro", true),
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
    connection("select", 2),
    other("quit", -1),
    connection("info", -1),
    connection("client", -2),
    connection("command", -1),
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
            Kind::Data(Keys::None, _) | Kind::Connection | Kind::Other => (&[][..], 1),
            Kind::Data(Keys::First, _) => (&self.args[1..2], 1),
            Kind::Data(Keys::FirstTwo, _) => (&self.args[1..3], 1),
            Kind::Data(Keys::All, _) => (&self.args[1..], 1),
            Kind::Data(Keys::Alternate, _) => (&self.args[1..], 2),
            Kind::Script => (self.script_args().map_or(&[][..], |(keys, _)| keys), 1),
        };
        keys.iter().step_by(step)
    }

    /// The database that a valid `SELECT` chooses.
    pub fn selected_db(&self) -> Option<u8> {
        if self.spec.name == "select" { database(&self.args[1]).ok() } else { None }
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
