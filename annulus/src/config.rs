//! The configuration of a node: settings, their sources and their limits.
//!
//! Flags override environment variables, which override the TOML file, which overrides the defaults. Settings are read
//! once at startup. Whether an address or directory is usable is found out where it is used.
//!
//! Each setting is declared once, with its type, default and doc comment. [`Config::docs`] builds the user
//! documentation from these comments. It has a column for the default, so the comments do not repeat it.
//!
//! Unknown settings are rejected only in the file. Unknown `ANNULUS_*` variables are ignored, because other programs
//! use some, and orchestrators generate them for a service named annulus.
//!
//! Loading reports all problems at once ([`ConfigErrors`]).

mod checks;
mod files;
mod flags;
mod listen;
mod memory;
mod options;
mod problem;
mod schema;
mod settings;
mod sources;
mod units;

pub(crate) use self::files::RestartCheck;
pub use self::flags::Flags;
pub use self::listen::{ListenAddr, ListenAddrError};
pub use self::memory::Memory;
pub use self::problem::{ConfigErrors, Problem};
pub(crate) use self::schema::DEFAULT_ADMIN;
pub use self::schema::{Config, ConsoleKeys, LogFormat, Role, Timing, Wal};
pub use self::units::{ByteSize, Duration, FormatError, Weight};

impl Config {
    /// Renders the configuration as a TOML file that [`Config::load`] accepts.
    #[must_use]
    pub fn print(&self) -> String {
        let comment = self.memory.explain().map(|it| format!("# {it}\n")).unwrap_or_default();
        comment + &toml::to_string(self).expect("every setting serialises to TOML")
    }

    /// Whether [`Config::load`] reads an environment variable.
    #[must_use]
    pub fn reads_variable(name: &str) -> bool {
        let defaults = settings::defaults();
        let is_value =
            |it: &settings::Setting| it.default_in(&defaults).is_some_and(|it| !it.is_table());
        name == "ANNULUS_CONFIG"
            || settings::settings().iter().any(|it| it.variable() == name && is_value(it))
    }

    /// Renders a Markdown table of all settings: name, default, flag, variable and description.
    #[must_use]
    pub fn docs() -> String {
        settings::docs()
    }
}

#[cfg(test)]
mod tests;
