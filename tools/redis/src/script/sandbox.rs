//! Runs one script in a fresh Lua state, so that no script can affect another. `sandbox.lua` sets up its globals.
//!
//! Any error that Rust raises, apart from an error reply, *stops* the script: it cannot be caught, and fails the job.

use std::cell::RefCell;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Value, Variadic,
    VmState,
};

use super::budget::Budget;
use super::convert::{sha1_hex, to_args, to_lua, to_reply};
use crate::args::{shown, unsupported};
use crate::commands::{Command, Kind, Spec};
use crate::limits::{SCRIPT_BYTES, SCRIPT_MEMORY_BYTES};
use crate::reply::Outcome;
use crate::view::View;

const CHUNK_NAME: &str = "@user_script";
/// Small, because one instruction can copy megabytes.
const HOOK_INSTRUCTIONS: u32 = 100;

/// The error reply of a `redis.call`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct CommandFailed(String);

pub struct Script {
    function: Function,
    lua: Lua,
}

pub fn compile(source: &[u8]) -> Outcome<Script> {
    if source.len() > SCRIPT_BYTES {
        return Err(format!(
            "ERR a script may have at most {SCRIPT_BYTES} bytes; pass data in ARGV"
        ));
    }
    if source.starts_with(b"#!") {
        return Err(unsupported("script header", b"#!"));
    }
    let load = || {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        lua.set_memory_limit(SCRIPT_MEMORY_BYTES)?;
        // The parser of Lua 5.1 can use a string that the collector has freed (CVE-2025-49844).
        lua.gc_stop();
        // Bytecode is not verified, and could corrupt memory.
        let function =
            lua.load(source).set_name(CHUNK_NAME).set_mode(ChunkMode::Text).into_function()?;
        Ok(Script { function, lua })
    };
    load().map_err(|error| format!("ERR Error compiling script (new function): {}", cause(&error)))
}

impl Script {
    pub fn run(
        self,
        keys: &[Bytes],
        argv: &[Bytes],
        is_read_only: bool,
        view: &mut View,
        budget: &Budget,
        seed: i32,
    ) -> Outcome {
        let Self { lua, function } = self;
        let view = RefCell::new(view);
        let dispatch = |lua: &Lua, values: &MultiValue, raises: bool| {
            budget.spend(0).map_err(mlua::Error::runtime)?;
            let view = &mut **view.borrow_mut();
            match to_args(values, view).and_then(|args| call(args, keys, is_read_only, view)) {
                _ if view.exceeded.is_some() => {
                    Err(mlua::Error::runtime("a command reached a limit"))
                }
                Err(text) if raises => Err(mlua::Error::external(CommandFailed(text))),
                outcome => to_lua(lua, outcome.into()),
            }
        };
        let result = lua.scope(|scope| {
            let setup =
                lua.load(include_str!("sandbox.lua")).set_name("=sandbox").into_function()?;
            lua.gc_restart();
            for (name, values) in [("KEYS", keys), ("ARGV", argv)] {
                let table = lua.create_table()?;
                values.iter().try_for_each(|value| table.raw_push(lua.create_string(value)?))?;
                lua.globals().raw_set(name, table)?;
            }
            let call = scope.create_function(|lua, values| dispatch(lua, &values, true))?;
            let pcall = scope.create_function(|lua, values| dispatch(lua, &values, false))?;
            let failed = lua.create_function(|_, error: mlua::Error| {
                Ok(error.downcast_ref::<CommandFailed>().map(ToString::to_string))
            })?;
            let measure = scope.create_function(
                |_, (name, text, pattern, extra): (String, LuaString, LuaString, f64)| {
                    budget
                        .spend_on_search(&name, &text.as_bytes(), &pattern.as_bytes(), extra)
                        .map_err(mlua::Error::runtime)
                },
            )?;
            let sha1 = lua.create_function(sha1)?;
            let refuse = lua.create_function(|_, name: String| {
                Err::<(), _>(mlua::Error::runtime(format!("'{name}' is unsupported")))
            })?;
            let line = lua.create_function(|lua, ()| Ok(current_line(lua)))?;
            let budget = budget.clone();
            budget.spend(0).map_err(mlua::Error::runtime)?;
            lua.set_hook(
                HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS),
                move |_, _| {
                    budget
                        .spend(HOOK_INSTRUCTIONS)
                        .map(|()| VmState::Continue)
                        .map_err(mlua::Error::runtime)
                },
            )?;
            let helpers = (function, call, pcall, failed, measure, refuse, sha1, line, seed);
            match setup.call(helpers)? {
                (false, Value::Error(stop)) => Err(*stop),
                (false, _) => Err(mlua::Error::MemoryError(String::new())),
                (true, value) => to_reply(&value, 0, &mut 0),
            }
        });
        result.or_else(|error| {
            view.borrow_mut()
                .exceed(format!("the script was stopped and changed nothing: {}", cause(&error)))
        })
    }
}

/// Runs a command for `redis.call`.
fn call(args: Vec<Bytes>, declared: &[Bytes], is_read_only: bool, view: &mut View) -> Outcome {
    let name = args.first().ok_or("ERR Please specify at least one argument for this call")?;
    let run = match Spec::find(name) {
        Some(Spec { name, kind: Kind::Data(_, run), .. }) if *name != "unwatch" => run,
        _ => {
            return view.exceed(format!(
                "'{}' is unsupported within a script; nothing was changed",
                shown(name)
            ));
        }
    };
    let command =
        Command::parse(args).map_err(|_| "ERR Wrong number of args calling command from script")?;
    if is_read_only && !command.spec.is_read_only {
        return Err("ERR Write commands are not allowed from read-only scripts.".to_owned());
    }
    if let Some(key) = command.keys().find(|key| !declared.contains(key)) {
        return view.exceed(format!(
            "a script must declare the key '{}' in KEYS; nothing was changed",
            shown(key)
        ));
    }
    run(view, &command.args)
}

fn sha1(lua: &Lua, values: Variadic<Value>) -> mlua::Result<String> {
    let [value] = &values[..] else {
        return Err(mlua::Error::external(CommandFailed(
            "ERR wrong number of arguments".to_owned(),
        )));
    };
    Ok(lua
        .coerce_string(value.clone())?
        .map_or_else(|| sha1_hex(b""), |it| sha1_hex(&it.as_bytes())))
}

/// The line that the innermost function of the script is at.
fn current_line(lua: &Lua) -> Option<usize> {
    let line_at = |level| {
        lua.inspect_stack(level, |frame| {
            frame.current_line().filter(|_| frame.source().source.as_deref() == Some(CHUNK_NAME))
        })
    };
    (0..16).map_while(line_at).flatten().next()
}

fn cause(error: &mlua::Error) -> String {
    match error {
        mlua::Error::CallbackError { cause: inner, .. } => cause(inner),
        mlua::Error::MemoryError(_) => {
            format!("it may use at most {SCRIPT_MEMORY_BYTES} bytes of memory")
        }
        mlua::Error::RuntimeError(message) | mlua::Error::SyntaxError { message, .. } => {
            message.clone()
        }
        other => other.to_string(),
    }
}
