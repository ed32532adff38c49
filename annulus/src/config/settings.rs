//! The list of all settings, their environment variables, and the reference documentation.
//!
//! Invariant: the list contains exactly the keys of the serialised default configuration.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::flags::Flags;
use super::schema::{Config, Timing, Wal};

/// A setting, or a table of settings.
pub(super) struct Setting {
    /// The keys of the enclosing tables, followed by the setting's own key.
    pub(super) path: Vec<String>,
    /// The setting's doc comment, which becomes its user documentation.
    text: &'static str,
}

impl Setting {
    fn new(fields: &[&str], text: &'static str) -> Self {
        let path = fields.iter().map(|field| field.replace('_', "-")).collect();
        Self { path, text: text.trim() }
    }

    /// The name in the file, such as `timing.lease`.
    pub(super) fn name(&self) -> String {
        self.path.join(".")
    }

    /// The name of the environment variable.
    pub(super) fn variable(&self) -> String {
        format!("ANNULUS_{}", self.name().replace(['-', '.'], "_").to_uppercase())
    }

    /// Looks the setting up in the result of [`defaults`].
    pub(super) fn default_in<'a>(&self, defaults: &'a Table) -> Option<&'a Value> {
        let (last, above) = self.path.split_last()?;
        let mut table = defaults;
        for key in above {
            table = table.get(key)?.as_table()?;
        }
        table.get(last)
    }
}

/// Lists all settings. Each table comes before its contents.
pub(super) fn settings() -> Vec<Setting> {
    let mut all = Vec::new();
    for &(field, text) in Config::FIELDS {
        all.push(Setting::new(&[field], text));
        let below: &'static [(&'static str, &'static str)] = match field {
            "timing" => Timing::FIELDS,
            "wal" => Wal::FIELDS,
            _ => &[],
        };
        all.extend(below.iter().map(|&(name, text)| Setting::new(&[field, name], text)));
    }
    all
}

pub(super) fn defaults() -> Table {
    Table::try_from(Config::default()).expect("every setting serialises to TOML")
}

/// Renders the Markdown table of all settings for [`Config::docs`].
pub(super) fn docs() -> String {
    let defaults = defaults();
    // A setting whose default fails validation is required.
    let refused = Config::default().validate().err();
    let required: BTreeSet<String> = refused
        .into_iter()
        .flat_map(|errors| errors.problems)
        .map(|problem| problem.setting)
        .collect();
    let command = <Flags as clap::Args>::augment_args(clap::Command::new("annulus"));
    let flags: BTreeSet<&str> = command.get_arguments().filter_map(clap::Arg::get_long).collect();

    let mut out = String::from(
        "| setting | default | flag | variable | meaning |\n| --- | --- | --- | --- | --- |\n",
    );
    for setting in settings() {
        let name = setting.name();
        let flag =
            if flags.contains(name.as_str()) { format!("`--{name}`") } else { String::new() };
        let row = match setting.default_in(&defaults) {
            Some(Value::Table(_)) | None => format!("| `[{name}]` | | | | {} |", setting.text),
            Some(default) => {
                let default = if required.contains(&name) {
                    "required".to_owned()
                } else {
                    format!("`{default}`")
                };
                let variable = setting.variable();
                format!("| `{name}` | {default} | {flag} | `{variable}` | {} |", setting.text)
            }
        };
        out.push_str(&row);
        out.push('\n');
    }
    out
}
