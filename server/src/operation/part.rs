//! Validates, evaluates and applies the guards and items of a transaction.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use annulus_proto::v1::{self, GuardKind, TxnFailureKind, TxnKind};
use annulus_types::counter::{check_bounds, sum_within};
use annulus_types::limits::{KEY_BYTES, TXN_BYTES, TXN_RANGES};
use annulus_types::{Error, ErrorKind, KeyRange, Revision};
use bytes::Bytes;

use super::fields::{Expect, check_ttl, check_value};
use crate::editor::{RowKey, ShardEditor};
use crate::intents::Part;
use crate::outcome::Report;

/// Checks an item, and gives a put its checksum.
fn check_item(item: &mut v1::TxnItem) -> Result<(), Error> {
    let kind = item.kind();
    if kind == TxnKind::Unspecified {
        return Err(Error::bad_request("kind", format!("unknown kind {}", item.kind)));
    }
    for (field, is_set, owner) in [
        ("value", !item.value.is_empty(), TxnKind::Put),
        ("value_crc32", item.value_crc32.is_some(), TxnKind::Put),
        ("ttl_ms", item.ttl_ms.is_some(), TxnKind::Put),
        ("keep_ttl", item.keep_ttl, TxnKind::Put),
        ("delta", item.delta != 0, TxnKind::Incr),
        ("min", item.min.is_some(), TxnKind::Incr),
        ("max", item.max.is_some(), TxnKind::Incr),
    ] {
        if is_set && kind != owner {
            return Err(Error::bad_request(
                field,
                format!("is only allowed with {}", owner.as_str_name()),
            ));
        }
    }
    if check_ttl("ttl_ms", item.ttl_ms)?.is_some() && item.keep_ttl {
        return Err(Error::bad_request(
            "keep_ttl",
            "cannot be combined with a TTL; omit one of them",
        ));
    }
    if kind == TxnKind::Put {
        item.value_crc32 =
            Some(check_value(["value", "value_crc32"], &item.value, item.value_crc32)?);
    }
    check_bounds(item.min, item.max)
}

impl Part {
    /// Checks the items, and gives each put its checksum.
    pub(super) fn check_items(&mut self) -> Result<(), Error> {
        let mut seen = BTreeSet::new();
        if let Some(index) = self.items.iter().position(|item| !seen.insert(&item.key)) {
            let message =
                format!("must have distinct keys, but item {index} repeats an earlier key");
            return Err(Error::bad_request("items", message));
        }
        self.items.iter_mut().enumerate().try_for_each(|(index, item)| {
            check_item(item).map_err(|mut error| {
                if let ErrorKind::BadRequest { field, .. } = &mut error.kind {
                    *field = format!("items[{index}].{field}");
                }
                error
            })
        })
    }

    /// Checks the fields that only range guards have.
    pub(super) fn check_ranges(&self) -> Result<(), Error> {
        let ranges = self.ranges().count();
        if ranges > TXN_RANGES {
            let message = format!(
                "must have at most {TXN_RANGES} ranges, got {ranges}; guard fewer, wider ones"
            );
            return Err(Error::bad_request("guards", message));
        }
        for (index, guard) in self.guards.iter().enumerate() {
            let is_range = guard.kind() == GuardKind::NoOtherKeys;
            let (field, length) = if guard.to.len() > guard.from.len() {
                ("to", guard.to.len())
            } else {
                ("from", guard.from.len())
            };
            let (field, message) = match length {
                1.. if !is_range => {
                    (field, "is only allowed with GUARD_KIND_NO_OTHER_KEYS".to_owned())
                }
                _ if length > KEY_BYTES + 1 => {
                    (field, format!("must have at most {} bytes, has {length}", KEY_BYTES + 1))
                }
                _ if is_range && KeyRange::prefix(guard.key.clone()).token().is_none() => (
                    "key",
                    "must contain a complete {tag}, because a range guard covers one tag"
                        .to_owned(),
                ),
                _ => continue,
            };
            return Err(Error::bad_request(&format!("guards[{index}].{field}"), message));
        }
        Ok(())
    }

    /// The total size of the keys, values and bounds.
    pub(super) fn bytes(&self) -> usize {
        let values = self.items.iter().map(|item| &item.value);
        let bounds = self.guards.iter().flat_map(|guard| [&guard.from, &guard.to]);
        self.keys().chain(values).chain(bounds).map(Bytes::len).sum()
    }

    pub(super) fn check_size(&self) -> Result<(), Error> {
        let bytes = self.bytes();
        if bytes > TXN_BYTES {
            let message = format!(
                "keys and values must total at most {TXN_BYTES} bytes, got {bytes}; split the transaction"
            );
            return Err(Error::bad_request("items", message));
        }
        Ok(())
    }

    pub(super) fn increments(&self) -> usize {
        self.items.iter().filter(|item| item.kind() == TxnKind::Incr).count()
    }

    pub(super) fn grows(&self) -> bool {
        self.items.iter().any(|item| item.kind() != TxnKind::Delete)
    }

    /// Checks the guards and computes the sums, without changing anything. `keys` correspond to [`Part::keys`].
    pub(super) fn evaluate(&self, editor: &ShardEditor<'_>, keys: &[RowKey]) -> Report {
        let failed = |kind: TxnFailureKind, index: usize, key: &RowKey, value| {
            let is_range = kind == TxnFailureKind::Guard && editor.phantom == Some(index);
            let version = editor.get(key).filter(|_| !is_range).map_or(0, |state| state.version.0);
            let failure = v1::TxnFailure {
                kind: kind.into(),
                key: Bytes::new(),
                index: index as u32,
                version,
                value,
            };
            Report { failure: Some(failure), failed_token: key.token.0, ..Report::default() }
        };
        for (index, (guard, key)) in self.guards.iter().zip(keys).enumerate() {
            let expect = match guard.kind() {
                GuardKind::Unspecified | GuardKind::NoOtherKeys => Expect::Anything,
                GuardKind::Absent => Expect::Absent,
                GuardKind::Present => Expect::Present,
                GuardKind::Version => Expect::Version(Revision(guard.version)),
            };
            if expect.violation(editor.get(key)).is_some() || editor.phantom == Some(index) {
                return failed(TxnFailureKind::Guard, index, key, 0);
            }
        }
        let mut report = Report::default();
        for (index, (item, key)) in self.items.iter().zip(&keys[self.guards.len()..]).enumerate() {
            let state = editor.get(key);
            report.existed.push(state.is_some());
            if item.kind() == TxnKind::Incr {
                let Some(number) = state.map_or(Some(0), |state| state.number) else {
                    return failed(TxnFailureKind::NotANumber, index, key, 0);
                };
                let Some(sum) = sum_within(number, item.delta, item.min, item.max) else {
                    return failed(TxnFailureKind::OutOfBounds, index, key, number);
                };
                report.sums.push(sum);
            }
        }
        report
    }

    /// Applies the items under one revision, unless `report` has a failure. It must start with their evaluation.
    pub(super) fn write(&self, report: &Report, editor: &mut ShardEditor<'_>, keys: &[RowKey]) {
        let keys = &keys[self.guards.len()..];
        if report.failure.is_some()
            || !(self.grows() || keys.iter().any(|key| editor.get(key).is_some()))
        {
            return;
        }
        editor.advance_revision();
        let mut sums = report.sums.iter();
        for (item, key) in self.items.iter().zip(keys) {
            let old = editor.get(key);
            let (deadline_ms, lease) = old.map_or((0, None), |old| (old.deadline_ms, old.lease));
            let (crc, value) = (item.value_crc32(), item.value.clone());
            match item.kind() {
                TxnKind::Put if item.keep_ttl => {
                    editor.set_with_lease(key, crc, value, deadline_ms, lease)
                }
                TxnKind::Put => {
                    editor.set(key, crc, value, editor.deadline_ms(NonZeroU64::new(item.ttl_ms())))
                }
                TxnKind::Incr => {
                    let text =
                        Bytes::from(sums.next().expect("each increment has a sum").to_string());
                    editor.set_with_lease(key, crc32fast::hash(&text), text, deadline_ms, lease);
                }
                TxnKind::Delete if old.is_some() => editor.remove(key),
                TxnKind::Delete | TxnKind::Unspecified => {}
            }
        }
    }
}
