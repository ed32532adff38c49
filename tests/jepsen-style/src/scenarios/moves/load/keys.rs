//! The keys of one client of the load, and the checks of the values read from them.

use crate::scenarios::moves::model::{Counter, Register, Verdict, number_of};

/// The values that one client's keys are expected to hold.
#[derive(Debug)]
pub(super) struct KeySet {
    pub(super) client: u64,
    pub(super) clients: u64,
    pub(super) value_bytes: usize,
    pub(super) registers: Vec<Register>,
    pub(super) counters: Vec<Counter>,
}

impl KeySet {
    /// Converts the client's own key index into a number that is unique across all clients.
    pub(super) fn number(&self, slot: usize) -> u64 {
        slot as u64 * self.clients + self.client
    }

    pub(super) fn register(&self, slot: usize) -> String {
        format!("register-{:08}", self.number(slot))
    }

    pub(super) fn counter(&self, slot: usize) -> String {
        format!("counter-{:08}", self.number(slot))
    }

    /// Checks the value read from a key that is written by puts.
    pub(super) fn check(&mut self, slot: usize, found: Option<&[u8]>) -> Verdict {
        let Some(value) = found else { return self.registers[slot].check(None) };
        match number_of(self.number(slot), value, self.value_bytes) {
            Some(number) => self.registers[slot].check(Some(number)),
            None => Verdict::Wrong,
        }
    }

    /// Checks a value read from a counter.
    pub(super) fn check_counter(&mut self, slot: usize, found: Option<&[u8]>) -> Verdict {
        let text = found.map(|value| std::str::from_utf8(value).ok());
        match text.map(|text| text.and_then(|text| text.parse().ok())) {
            None => self.counters[slot].check(None),
            Some(Some(count)) => self.counters[slot].check(Some(count)),
            Some(None) => Verdict::Wrong,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenarios::moves::model::value_of;

    #[test]
    fn clients_use_disjoint_keys_and_check_the_values_they_read() {
        let key_set = |client| KeySet {
            client,
            clients: 3,
            value_bytes: 16,
            registers: vec![Register::default(); 2],
            counters: vec![Counter::default(); 2],
        };
        let names: Vec<String> = (0..3)
            .flat_map(|client| (0..2).map(move |slot| key_set(client).register(slot)))
            .collect();
        let mut distinct = names.clone();
        distinct.sort();
        distinct.dedup();
        assert_eq!((names.len(), distinct.len()), (6, 6));

        let mut own = key_set(1);
        assert_eq!(own.check_counter(0, None), Verdict::Correct);
        assert_eq!(own.counters[0].acknowledged(1), Verdict::Correct);
        assert_eq!(own.check_counter(0, Some(b"1")), Verdict::Correct);
        assert_eq!(own.check_counter(0, Some(b"2")), Verdict::Duplicated);
        assert_eq!(own.check_counter(0, Some(b"one")), Verdict::Wrong);
        assert_eq!(own.check_counter(0, None), Verdict::Lost);
        let number = own.registers[1].begin();
        own.registers[1].acknowledged(number);
        let value = value_of(own.number(1), number, 16);
        assert_eq!(own.check(1, Some(&value)), Verdict::Correct);
        assert_eq!(own.check(1, Some(b"garbage")), Verdict::Wrong);
        assert_eq!(own.check(1, None), Verdict::Lost);
    }
}
