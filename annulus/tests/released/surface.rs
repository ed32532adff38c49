//! The binary's own description: its command lines, its settings, its protocol.

use std::collections::BTreeSet;

use annulus::config::Config;
use clap::{Arg, Command};
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use crate::offers::check;

/// The list under work.
#[derive(Default)]
struct Lines(BTreeSet<String>);

impl Lines {
    fn add(&mut self, line: String) {
        self.0.insert(line);
    }

    /// A command under one of its names, and everything below it. What every command below takes as well
    /// stands once, behind a `*`. How help texts call a value does not matter.
    fn command(&mut self, line: &str, command: &Command, above: Option<&Command>) {
        self.add(line.to_owned());
        if command.is_subcommand_required_set() {
            self.add(format!("{line} needs a command"));
        }
        let mut usage = line.to_owned();
        for (arg, place) in command.get_positionals().zip(1..) {
            let name = format!("<{place}>");
            usage = format!("{usage} {name}");
            self.argument(line, &usage, &name, arg);
        }
        let is_inherited = |arg: &Arg| {
            let mut above = above.into_iter().flat_map(Command::get_arguments);
            arg.is_global_set() && above.any(|known| known.get_id() == arg.get_id())
        };
        let named = command.get_arguments().filter(|arg| !arg.is_positional());
        for arg in named.filter(|arg| arg.get_id() != "help" && !is_inherited(arg)) {
            let line = if arg.is_global_set() { format!("{line} *") } else { line.to_owned() };
            let value = if takes_value(arg) { " VALUE" } else { "" };
            for name in names_of(arg) {
                self.argument(&line, &format!("{line} {name}{value}"), &name, arg);
            }
        }
        for below in command.get_subcommands().filter(|below| below.get_name() != "help") {
            for name in std::iter::once(below.get_name()).chain(below.get_all_aliases()) {
                self.command(&format!("{line} {name}"), below, Some(command));
            }
        }
    }

    fn argument(&mut self, line: &str, usage: &str, name: &str, arg: &Arg) {
        self.add(usage.to_owned());
        if arg.is_required_set() {
            self.add(format!("{line} needs {name}"));
        }
        for value in arg.get_possible_values() {
            self.add(format!("{usage}: {}", value.get_name()));
        }
        if let Some(variable) = arg.get_env() {
            self.add(format!("{usage}: from {}", variable.display()));
        }
        let default = arg.get_default_values().iter().map(|value| value.display().to_string());
        let default: Vec<String> = default.collect();
        if takes_value(arg) && !default.is_empty() {
            self.add(format!("{usage}: {} by default", default.join(",")));
        }
    }

    fn message(&mut self, scope: &str, message: &DescriptorProto) {
        let name = format!("{scope}.{}", message.name());
        self.add(format!("message {name}"));
        for field in &message.field {
            let line = format!("{name}.{} = {}: {}", field.name(), field.number(), kind(field));
            let choice = field.oneof_index.filter(|_| !field.proto3_optional());
            let choice = choice.map(|at| &message.oneof_decl[usize::try_from(at).unwrap()]);
            let choice = choice.map(|one| format!(" in {}", one.name())).unwrap_or_default();
            self.add(line + &choice);
        }
        message.nested_type.iter().for_each(|below| self.message(&name, below));
        message.enum_type.iter().for_each(|below| self.values(&name, below));
    }

    fn values(&mut self, scope: &str, values: &EnumDescriptorProto) {
        for value in &values.value {
            let (name, number) = (value.name(), value.number());
            self.add(format!("enum {scope}.{}.{name} = {number}", values.name()));
        }
    }
}

fn takes_value(arg: &Arg) -> bool {
    arg.get_action().takes_values()
}

/// All that a flag may be called on a command line.
fn names_of(arg: &Arg) -> Vec<String> {
    let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let short = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    long.map(|name| format!("--{name}")).chain(short.map(|name| format!("-{name}"))).collect()
}

/// Label and type of a field.
fn kind(field: &FieldDescriptorProto) -> String {
    let label = match field.label() {
        Label::Repeated => "repeated ",
        _ if field.proto3_optional() => "optional ",
        _ => "",
    };
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        plain => plain.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    format!("{label}{kind}")
}

#[test]
fn command_lines_work_as_released() {
    let mut lines = Lines::default();
    let harness = annulus_harness::command::definition();
    for mut command in [annulus::cli::command(), annulus_kvctl::command(), harness] {
        command.build();
        let name = command.get_name().to_owned();
        lines.command(&name, &command, None);
    }
    check("commands.txt", &lines.0);
}

#[test]
fn settings_are_those_released() {
    let docs = Config::docs();
    let mut lines = Lines::default();
    lines.add("a configuration".to_owned());
    for row in docs.lines().skip(2) {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let [_, name, default, _, variable, ..] = cells[..] else { panic!("{row}") };
        lines.add(name.to_owned());
        if !variable.is_empty() {
            lines.add(format!("{name}: from {variable}"));
        }
        lines.add(match default {
            "required" => format!("a configuration needs {name}"),
            "" => continue,
            default => format!("{name}: {default} by default"),
        });
    }
    check("settings.txt", &lines.0);
}

#[test]
fn the_protocol_is_the_one_released() {
    let files = FileDescriptorSet::decode(annulus_proto::DESCRIPTORS).unwrap().file;
    let mut lines = Lines::default();
    for file in files {
        let package = file.package();
        for service in &file.service {
            for method in &service.method {
                let streamed = |is_streamed: bool| if is_streamed { "stream " } else { "" };
                lines.add(format!(
                    "rpc {package}.{}/{}: {}{} -> {}{}",
                    service.name(),
                    method.name(),
                    streamed(method.client_streaming()),
                    method.input_type().trim_start_matches('.'),
                    streamed(method.server_streaming()),
                    method.output_type().trim_start_matches('.')
                ));
            }
        }
        file.message_type.iter().for_each(|message| lines.message(package, message));
        file.enum_type.iter().for_each(|values| lines.values(package, values));
    }
    check("protocol.txt", &lines.0);
}
