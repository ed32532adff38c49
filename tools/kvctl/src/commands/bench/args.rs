//! Arguments of `bench`.

use std::collections::BTreeSet;

use annulus_load::{Distribution, Tags, Workload, drive, space};
use annulus_text::units::parse_count;
use clap::{Args, ValueEnum};

use crate::options::parse_size;

pub const HELP: &str = "\
The benchmark writes keys named kvctl-bench:RUN:NUMBER, where RUN is a random id of eight hexadecimal digits.
Every workload writes all --keys before it measures. The keys are deleted at the end unless you pass --keep.
Ctrl-C stops early and prints the results so far.

With --tags, keys are named kvctl-bench:RUN:NUMBER/{TAG}, so each tag's keys share a shard. A tag's share of the
keys is also its share of the data and, with a uniform --distribution, of the requests.

All operations go through one client, and --timeout applies to each operation. Resource costs come from the
nodes' HTTP metrics, so they include the load of other clients.

Examples:
  kvctl bench
  kvctl bench --workload put --in-flight 256 --seconds 30
  kvctl bench --workload a --rate 2000 -o json
  kvctl bench --workload get --tags red,green,blue
  kvctl bench --tags 12 --zipf-tags --keep
  kvctl bench --remove 00c0ffee --keys 10000

Exit codes:
  0  success
  1  a read returned a wrong value, or one older than an acknowledged write
  3  nothing could be measured
See `kvctl --help` for the other codes.";

/// The limit on `--keys`, because the benchmark keeps 24 bytes of state per key.
pub const MAX_KEYS: u64 = 10_000_000;
/// The limit on `--seconds`. Longer runs yield no further information.
const MAX_SECONDS: u64 = 3_600;
/// The limit on `--tags`. More tags would spread over the shards like untagged keys.
const MAX_TAGS: u64 = 100_000;
const MAX_TAG_BYTES: usize = 128;

#[derive(Debug, Args)]
pub struct Bench {
    /// Mix of operations to run
    #[arg(long, value_enum, value_name = "NAME", default_value = "b")]
    pub workload: WorkloadName,
    /// Concurrent operations, 1 to 65536 [default: 64, or 1024 with --rate]
    #[arg(long, value_name = "N", value_parser = in_flight)]
    pub in_flight: Option<usize>,
    /// Seconds to measure after a one-second warm-up, 1 to 3600
    #[arg(long, value_name = "S", value_parser = seconds, default_value = "10")]
    pub seconds: u64,
    /// Start this many operations per second, whether or not earlier ones have finished (open loop). Latency is
    /// measured from each operation's scheduled start. Without --rate, an operation starts when another finishes
    #[arg(long, value_name = "R", value_parser = rate)]
    pub rate: Option<f64>,
    /// Value size, such as 100 or 4KiB, from 20 bytes to 1MiB
    #[arg(long, value_name = "B", value_parser = value_bytes, default_value = "100")]
    pub value_bytes: usize,
    /// Number of keys, 1 to 10_000_000
    #[arg(long, value_name = "K", value_parser = keys, default_value = "10000")]
    pub keys: u64,
    /// Key distribution [default: depends on the workload]
    #[arg(long, value_enum, value_name = "NAME")]
    pub distribution: Option<DistributionName>,
    /// Spread the keys equally over tags: a count up to 100_000 (for tenant0, tenant1 and so on), or names separated
    /// by commas
    #[arg(long, value_name = "TAGS", value_parser = tags)]
    pub tags: Option<TagList>,
    /// Make the tags unequal: the second gets half as many keys as the first, the third a third, and so on
    #[arg(long, requires = "tags")]
    pub zipf_tags: bool,
    /// Keep the benchmark's keys instead of deleting them
    #[arg(long)]
    pub keep: bool,
    /// Only delete the keys left by the earlier run with this id; --keys gives their number, and --tags and
    /// --zipf-tags must be the same as in that run
    #[arg(long, value_name = "RUN", value_parser = run, conflicts_with_all = ["keep", "rate"])]
    pub remove: Option<String>,
}

impl Bench {
    /// The tags of the run's keys.
    pub fn key_tags(&self) -> Tags {
        match &self.tags {
            Some(list) if self.zipf_tags => Tags::zipfian(list.names.clone()),
            Some(list) => Tags::uniform(list.names.clone()),
            None => Tags::default(),
        }
    }

    /// The flags that give another run the same tags, each with a leading space.
    pub fn tag_flags(&self) -> String {
        match &self.tags {
            Some(list) if self.zipf_tags => format!(" --tags {} --zipf-tags", list.argument),
            Some(list) => format!(" --tags {}", list.argument),
            None => String::new(),
        }
    }
}

/// The value of `--tags`.
#[derive(Clone, Debug)]
pub struct TagList {
    /// The count, or the names as they were typed. It needs no quotes in a shell.
    argument: String,
    names: Vec<String>,
}

/// Values of `--workload`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WorkloadName {
    /// YCSB A: 50% reads, 50% updates
    A,
    /// YCSB B: 95% reads, 5% updates
    B,
    /// YCSB C: reads only
    C,
    /// YCSB D: 95% reads of the newest keys, 5% inserts
    D,
    /// YCSB E: 95% ordered scans of 1 to 100 keys, 5% inserts
    E,
    /// YCSB F: 50% reads, 50% read-modify-writes
    F,
    /// Updates only, uniform distribution
    Put,
    /// Reads only, uniform distribution
    Get,
}

/// Values of `--distribution`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DistributionName {
    /// All keys are equally likely
    Uniform,
    /// A few keys get most operations; the hottest gets 4%
    Zipfian,
}

impl From<WorkloadName> for Workload {
    fn from(name: WorkloadName) -> Self {
        match name {
            WorkloadName::A => Self::A,
            WorkloadName::B => Self::B,
            WorkloadName::C => Self::C,
            WorkloadName::D => Self::D,
            WorkloadName::E => Self::E,
            WorkloadName::F => Self::F,
            WorkloadName::Put => Self::Put,
            WorkloadName::Get => Self::Get,
        }
    }
}

impl From<DistributionName> for Distribution {
    fn from(name: DistributionName) -> Self {
        match name {
            DistributionName::Uniform => Self::Uniform,
            DistributionName::Zipfian => Self::Zipfian,
        }
    }
}

fn parse_in_range(text: &str, min: u64, max: u64, remedy: &str) -> Result<u64, String> {
    in_range(parse_count(text)?, min, max, remedy)
}

/// Checks that `number` is in `min..=max`. `remedy` is appended to the error.
fn in_range(number: i128, min: u64, max: u64, remedy: &str) -> Result<u64, String> {
    let number = u64::try_from(number).ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("expected an integer from {min} to {max}; {remedy}"))
}

fn in_flight(text: &str) -> Result<usize, String> {
    let remedy = "for more concurrency, run the benchmark on several machines";
    parse_in_range(text, 1, drive::MAX_IN_FLIGHT as u64, remedy).map(|number| number as usize)
}

fn seconds(text: &str) -> Result<u64, String> {
    parse_in_range(text, 1, MAX_SECONDS, "to measure for longer, run the benchmark several times")
}

fn value_bytes(text: &str) -> Result<usize, String> {
    let (min, max) = (space::MIN_VALUE_BYTES as u64, space::MAX_VALUE_BYTES as u64);
    let remedy = "a value needs room for its key and write number, and must fit the size limit";
    in_range(parse_size(text)?.into(), min, max, remedy).map(|number| number as usize)
}

fn keys(text: &str) -> Result<u64, String> {
    parse_in_range(text, 1, MAX_KEYS, "for more data, use larger values (--value-bytes)")
}

fn tags(text: &str) -> Result<TagList, String> {
    let is_thousand = |group: &str| group.len() == 3 && group.bytes().all(|c| c.is_ascii_digit());
    if let Some((first, rest)) = text.split_once(',')
        && matches!(first.parse(), Ok(1..1_000_u16))
        && rest.split(',').all(is_thousand)
    {
        let count = text.replace(',', "");
        return Err(format!(
            "{text} could mean {count} tags or a list of names; write {count}, or start the names with a letter"
        ));
    }
    let has_names = text.contains(|c: char| c == ',' || c.is_alphabetic());
    if has_names {
        return Ok(TagList { argument: text.to_owned(), names: tag_names(text)? });
    }
    let count = parse_in_range(text, 1, MAX_TAGS, "to name the tags, write red,green,blue")?;
    let names = (0..count).map(|number| format!("tenant{number}")).collect();
    Ok(TagList { argument: count.to_string(), names })
}

fn tag_names(text: &str) -> Result<Vec<String>, String> {
    let mut seen = BTreeSet::new();
    for name in text.split(',') {
        let is_valid = name.len() <= MAX_TAG_BYTES
            && name.starts_with(char::is_alphanumeric)
            && name.chars().all(|c| c.is_alphanumeric() || "-_.:/@".contains(c));
        if !is_valid {
            return Err(format!(
                "{name:?} is not a valid name; write each tag without braces, start it with a letter or digit, \
                 and use up to {MAX_TAG_BYTES} bytes of letters, digits and -_.:/@"
            ));
        }
        if !seen.insert(name) {
            return Err(format!("the tag {name:?} is listed twice"));
        }
    }
    Ok(text.split(',').map(str::to_owned).collect())
}

fn rate(text: &str) -> Result<f64, String> {
    let is_valid = |rate: &f64| (0.1..=drive::MAX_RATE).contains(rate);
    let problem =
        "expected 0.1 to 1000000 operations per second; omit --rate to run as fast as possible";
    let rate = match text.trim().parse() {
        Ok(rate) => rate,
        Err(_) => {
            parse_count(text).map_err(|why| format!("{why}; a fraction is written as 0.5"))? as f64
        }
    };
    if is_valid(&rate) { Ok(rate) } else { Err(problem.to_owned()) }
}

fn run(text: &str) -> Result<String, String> {
    let is_valid = text.len() == 8 && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
    let problem =
        "expected eight hexadecimal digits: the run id after \"kvctl-bench:\" in the keys";
    if is_valid { Ok(text.to_owned()) } else { Err(problem.to_owned()) }
}
