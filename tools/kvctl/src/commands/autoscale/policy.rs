//! The policy file: limits, targets, windows and the schedule.

use std::ops::RangeInclusive;
use std::time::Duration;

use annulus_text::decode::{decode_text, with_lf};
use annulus_text::units::{parse_count, parse_duration};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

const MAX_NODES: u32 = 1_000;
const MAX_DURATION: Duration = Duration::from_secs(24 * 3_600);

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Policy {
    pub min_nodes: u32,
    pub max_nodes: u32,
    pub cpu_percent: u32,
    pub disk_percent: u32,
    pub requests_per_second: Option<u32>,
    pub connections: Option<u32>,
    #[serde(deserialize_with = "duration")]
    pub scale_out_window: Duration,
    pub scale_out_step: u32,
    #[serde(deserialize_with = "duration")]
    pub scale_in_window: Duration,
    pub scale_in_step: u32,
    #[serde(deserialize_with = "duration")]
    pub interval: Duration,
    #[serde(deserialize_with = "duration")]
    pub hook_timeout: Duration,
    pub schedule: Vec<Period>,
}

/// A daily period with a higher minimum. It excludes its end, and may span midnight. Times are minutes of the UTC day.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Period {
    #[serde(deserialize_with = "time_of_day")]
    from: u32,
    #[serde(deserialize_with = "time_of_day")]
    to: u32,
    min_nodes: u32,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            min_nodes: 3,
            max_nodes: 0,
            cpu_percent: 70,
            disk_percent: 70,
            requests_per_second: None,
            connections: None,
            scale_out_window: Duration::from_secs(60),
            scale_out_step: 2,
            scale_in_window: Duration::from_secs(30 * 60),
            scale_in_step: 1,
            interval: Duration::from_secs(15),
            hook_timeout: Duration::from_secs(5 * 60),
            schedule: Vec::new(),
        }
    }
}

fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(input)
        .map_err(|_| D::Error::custom("expected a duration in quotes, such as \"15s\""))?;
    let span = parse_duration(&text).map_err(D::Error::custom)?;
    if !(Duration::from_secs(1)..=MAX_DURATION).contains(&span) {
        return Err(D::Error::custom(format!("must be from 1s to 24h, got {text}")));
    }
    Ok(span)
}

fn time_of_day<'de, D: Deserializer<'de>>(input: D) -> Result<u32, D::Error> {
    let text = String::deserialize(input).unwrap_or_default();
    let below = |digits: &str, limit: u32| {
        let is_plain = digits.len() == 2 && !digits.starts_with('+');
        digits.parse::<u32>().ok().filter(|number| is_plain && *number < limit)
    };
    let minute = text.split_once(':').and_then(|(h, m)| Some(below(h, 24)? * 60 + below(m, 60)?));
    minute.ok_or_else(|| {
        D::Error::custom("expected a UTC time as \"HH:MM\", from \"00:00\" to \"23:59\"")
    })
}

/// Says how to write the number in a line such as `connections = 1,000`, which is only a syntax error to TOML.
fn comma_advice(line: &str) -> Option<String> {
    let value = line.split('#').next()?.split_once('=')?.1.trim();
    let has_comma = value.starts_with(|c: char| c.is_ascii_digit()) && value.contains(',');
    if has_comma { parse_count(value).err() } else { None }
}

fn within(field: &str, value: u32, range: RangeInclusive<u32>) -> Result<(), String> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(format!("{field} must be from {} to {}, got {value}", range.start(), range.end()))
}

impl Policy {
    /// Parses and checks the content of a policy file. The error is a message for the user.
    pub fn parse(file: &[u8]) -> Result<Self, String> {
        let text = with_lf(&decode_text(file).map_err(|error| error.to_string())?);
        let policy: Self = toml::from_str(&text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let index = text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            let line: String = text.lines().nth(index).unwrap_or("").chars().take(60).collect();
            let message = comma_advice(&line).unwrap_or_else(|| {
                error.message().replace("expected u32", "expected a whole number")
            });
            format!("line {} ({line:?}): {message}", index + 1)
        })?;
        policy.check()?;
        Ok(policy)
    }

    fn check(&self) -> Result<(), String> {
        if self.max_nodes == 0 {
            return Err("max-nodes is required, as in `max-nodes = 9`".to_owned());
        }
        within("min-nodes", self.min_nodes, 1..=MAX_NODES)?;
        within("max-nodes", self.max_nodes, self.min_nodes..=MAX_NODES)?;
        within("cpu-percent", self.cpu_percent, 1..=100)?;
        // Moves need free space.
        within("disk-percent", self.disk_percent, 1..=90)?;
        within("requests-per-second", self.requests_per_second.unwrap_or(1), 1..=u32::MAX)?;
        within("connections", self.connections.unwrap_or(1), 1..=u32::MAX)?;
        within("scale-out-step", self.scale_out_step, 1..=MAX_NODES)?;
        within("scale-in-step", self.scale_in_step, 1..=MAX_NODES)?;
        if self.interval > self.scale_out_window.min(self.scale_in_window) {
            return Err("interval must not exceed scale-out-window or scale-in-window".to_owned());
        }
        for (number, period) in (1..).zip(&self.schedule) {
            let field = format!("schedule {number}: min-nodes");
            within(&field, period.min_nodes, self.min_nodes..=self.max_nodes)?;
            if period.from == period.to {
                return Err(format!("schedule {number}: from and to must differ"));
            }
        }
        Ok(())
    }

    /// The highest minimum that the schedule sets at this minute of the UTC day, if any.
    pub fn scheduled_nodes(&self, minute: u32) -> Option<u32> {
        let is_active = |&&Period { from, to, .. }: &&Period| {
            if from < to { (from..to).contains(&minute) } else { !(to..from).contains(&minute) }
        };
        self.schedule.iter().filter(is_active).map(|period| period.min_nodes).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_in_the_help_has_the_defaults_in_any_encoding() {
        let lines = super::super::HELP.lines().skip_while(|line| !line.contains("min-nodes = 3"));
        let text = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        let expected = Policy {
            max_nodes: 9,
            requests_per_second: Some(20_000),
            connections: Some(1_000),
            schedule: vec![Period { from: 8 * 60, to: 18 * 60, min_nodes: 5 }],
            ..Policy::default()
        };
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [text.into_bytes(), windows.into_bytes(), utf16] {
            assert_eq!(Policy::parse(&file).unwrap(), expected);
        }
    }

    #[test]
    fn invalid_policy_is_refused_with_its_field() {
        assert!(Policy::parse(b"").unwrap_err().contains("max-nodes is required"));
        let period = |from: &str, nodes: u32| {
            format!("[[schedule]]\nfrom = {from:?}\nto = \"10:00\"\nmin-nodes = {nodes}")
        };
        for (line, message) in [
            ("cpu = 5", "line 2 (\"cpu = 5\"): unknown field `cpu`"),
            ("min-nodes = 10", "max-nodes must be from 10 to 1000, got 9"),
            ("min-nodes = -1", "min-nodes = -1"),
            ("cpu-percent = 0.7", "expected a whole number"),
            ("disk-percent = 95", "disk-percent must be from 1 to 90"),
            ("connections = 0", "connections must be from 1"),
            ("connections = 1,000 # each", "could mean 1000 or 1;"),
            ("scale-in-step = 0", "scale-in-step must be from 1"),
            ("interval = \"15\"", "missing unit"),
            ("interval = 15", "such as \"15s\""),
            ("[[schedule]]\nfrom = 08:00:00", "from \"00:00\" to"),
            ("interval = \"2m\"", "must not exceed scale-out-window"),
            ("scale-in-window = \"2d\"", "from 1s to 24h"),
            (&period("24:00", 5), "line 3"),
            (&period("10:00", 5), "must differ"),
            (&period("09:00", 10), "schedule 1: min-nodes must be from 3 to 9"),
            (&format!("{}\nzone = \"CET\"", period("09:00", 5)), "unknown field `zone`"),
        ] {
            let error = Policy::parse(format!("max-nodes = 9\n{line}").as_bytes()).unwrap_err();
            assert!(error.contains(message), "{line}: {error}");
        }
    }

    #[test]
    fn periods_may_overlap_and_span_midnight() {
        let schedule = vec![
            Period { from: 1_380, to: 60, min_nodes: 4 },
            Period { from: 30, to: 90, min_nodes: 6 },
        ];
        let policy = Policy { schedule, ..Policy::default() };
        let nodes = [1_379, 1_380, 0, 30, 89, 90].map(|minute| policy.scheduled_nodes(minute));
        assert_eq!(nodes, [None, Some(4), Some(4), Some(6), Some(6), None]);
    }
}
