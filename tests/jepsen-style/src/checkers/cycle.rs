//! Cycle checker: transactions, atomic reads and plain calls are strictly serializable.
//!
//! The method is that of the Elle checker. Each key holds a list, and a write appends a unique
//! element. The longest list that anyone saw therefore gives the order of the key's writes, and every other list must
//! be a prefix of it. That order yields the dependencies between operations:
//!
//! - *ww*: the second appended the next element to a list.
//! - *wr*: the second read a list that ends with the element of the first.
//! - *rw*: the first read a list, and the second appended the next element.
//! - *real time*: the first completed before the second began.
//!
//! A cycle proves that no serial order exists. For example, write skew is a cycle of two rw edges, and a stale read has
//! one rw and one real-time edge.
//!
//! An operation with an unknown outcome (W4) counts as committed if anyone saw its element, and never completes. Nobody
//! may see the element of a failed operation.

pub(super) mod graph;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use serde::Serialize;

use self::graph::{Dependencies, Edge};
use super::Violations;
use crate::journal::{Completion, Entry};

/// The list of each key. An absent key has an empty list.
pub type Lists = BTreeMap<u64, Vec<u64>>;

/// The client method that an operation uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    Get,
    Cas,
    TxnGet,
    Txn,
    Transact,
}

impl Method {
    pub const ALL: [Self; 5] = [Self::Get, Self::Cas, Self::TxnGet, Self::Txn, Self::Transact];
}

/// An operation reads lists, and then appends to some of them. Its response has the lists that it read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Call {
    pub method: Method,
    /// The lists whose versions the operation requires. If it commits, it has read them too.
    pub guards: Lists,
    /// The element that it appends to each key, which no other operation appends there.
    pub appends: BTreeMap<u64, u64>,
}

type Operation = Entry<Call, Lists>;

fn reads(operation: &Operation) -> impl Iterator<Item = (&u64, &Vec<u64>)> {
    let returned = operation.response().into_iter().flat_map(|(lists, _)| lists);
    operation.call.guards.iter().chain(returned)
}

/// The operations on one key, by their index in the history.
#[derive(Default)]
struct KeyHistory<'a> {
    /// The operation that tried to append each element.
    writers: BTreeMap<u64, usize>,
    /// The reads of committed operations.
    reads: Vec<(usize, &'a [u64])>,
}

/// Checks a history in invocation order, and returns a summary. Fails with [`Violations`], or with another error unless
/// every method succeeded, a transaction had a key that it only read, and some write was seen.
pub fn check(history: &[Operation]) -> Result<String> {
    let acknowledged = || history.iter().filter(|it| it.response().is_some());
    let mut seen = BTreeSet::new();
    for (key, list) in acknowledged().flat_map(reads) {
        seen.extend(list.iter().map(|element| (key, element)));
    }
    let is_committed = |operation: &Operation| match operation.end {
        Completion::Ok(_) => true,
        Completion::Unknown => operation.call.appends.iter().any(|it| seen.contains(&it)),
        Completion::Failed => false,
    };
    let committed: Vec<bool> = history.iter().map(is_committed).collect();
    let mut keys: BTreeMap<u64, KeyHistory> = BTreeMap::new();
    for (index, operation) in history.iter().enumerate() {
        for (key, element) in &operation.call.appends {
            keys.entry(*key).or_default().writers.insert(*element, index);
        }
        for (key, list) in reads(operation).filter(|_| committed[index]) {
            keys.entry(*key).or_default().reads.push((index, list));
        }
    }
    let times = history.iter().map(|it| (it.invoked_us, it.response().map(|(_, at_us)| at_us)));
    let (mut graph, mut violations) =
        (Dependencies::in_real_time(&Vec::from_iter(times)), Vec::new());
    for (key, operations) in &keys {
        let problem = operations.add_edges(*key, &committed, &mut graph).err();
        violations.extend(problem.map(|problem| format!("key {key}: {problem}")));
    }
    let step = |(index, edge): (usize, Edge)| {
        format!("{:?} {index} -({edge})-> ", history[index].call.method)
    };
    for cycle in graph.cycles() {
        let steps: String = cycle.into_iter().map(step).collect();
        violations.push(format!("dependency cycle among operations: {steps}the first"));
    }
    Violations::verdict(violations)?;

    for method in Method::ALL {
        let has_succeeded = acknowledged().any(|it| it.call.method == method);
        ensure!(has_succeeded, "the run proves nothing: no {method:?} succeeded");
    }
    let writes = || acknowledged().filter(|it| !it.call.appends.is_empty());
    let guarded = writes().filter(|it| reads(it).count() > it.call.appends.len()).count();
    ensure!(guarded > 0, "the run proves nothing: no transaction had a key that it only read");
    ensure!(!seen.is_empty(), "the run proves nothing: no read saw a write");
    Ok(format!(
        "no dependency cycle among {} operations: {} wrote, and {guarded} of those also guarded other keys",
        acknowledged().count(),
        writes().count()
    ))
}

impl KeyHistory<'_> {
    /// Adds the dependencies on this key. Fails if its reads fit no order of committed writes.
    fn add_edges(&self, key: u64, committed: &[bool], graph: &mut Dependencies) -> Result<()> {
        let longest = self.reads.iter().max_by_key(|(_, list)| list.len());
        let Some(&(witness, longest)) = longest else { return Ok(()) };
        let (mut order, mut unseen) = (Vec::new(), self.writers.clone());
        for element in longest {
            let Some(writer) = unseen.remove(element) else {
                bail!(
                    "operation {witness} read {longest:?}, where {element} is repeated or was never written"
                );
            };
            ensure!(
                committed[writer],
                "aborted read: operation {witness} saw {element} of the failed operation {writer}"
            );
            order.push(writer);
        }
        // Committed writes that nobody saw follow the longest list, in an unknown order.
        let unseen: Vec<usize> = unseen.into_values().filter(|it| committed[*it]).collect();
        let writers_after = |length: usize| order.get(length..=length).unwrap_or(&unseen);
        for (position, writer) in order.iter().enumerate() {
            for next in writers_after(position + 1) {
                graph.add(*writer, *next, Edge::WriteWrite(key));
            }
        }
        for &(reader, list) in &self.reads {
            ensure!(
                longest.starts_with(list),
                "lost update: operation {reader} read {list:?}, but operation {witness} read {longest:?}"
            );
            let earlier = &order[..list.len()];
            ensure!(
                !earlier.contains(&reader),
                "operation {reader} read its own write, so it ran twice"
            );
            if let Some(writer) = earlier.last() {
                graph.add(*writer, reader, Edge::WriteRead(key));
            }
            for next in writers_after(list.len()).iter().filter(|it| **it != reader) {
                graph.add(reader, *next, Edge::ReadWrite(key));
            }
        }
        Ok(())
    }
}
