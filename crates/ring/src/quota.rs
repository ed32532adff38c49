//! Weighted apportionment: how many units each candidate gets.
//!
//! Every candidate starts at its minimum. Each remaining unit goes to the candidate below its maximum with the smallest
//! `(2q + 1) / w`, where `q` is its current share and `w` its weight. The lower id wins a tie. This is the Sainte-Laguë
//! method. It rounds shares to the nearest integer, so it favours neither large nor small candidates, and equal weights
//! differ by at most one unit.
//!
//! Invariants: all arithmetic is exact; the order of the candidates does not matter; raising the total never lowers a
//! share.
//!
//! If the minimums exceed the total, every candidate keeps its minimum. If the maximums sum to less than the total, the
//! rest stays unassigned. Callers check the sum where that matters.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

/// A recipient of units. If `high` is below `low` or the weight is 0, the candidate gets exactly `low`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Breaks ties: the lower id wins.
    pub id: u64,
    /// The candidate's weight relative to the others, in any unit.
    pub weight: u64,
    pub low: u64,
    pub high: u64,
}

/// Distributes `total` units among `candidates` and returns the shares in the same order.
///
/// Takes O(u log n) time for `u` units above the minimums and `n` candidates.
#[must_use]
pub fn quota(total: u64, candidates: &[Candidate]) -> Vec<u64> {
    let mut shares: Vec<u64> = candidates.iter().map(|candidate| candidate.low).collect();
    let held: u128 = shares.iter().map(|share| u128::from(*share)).sum();
    let mut left = u128::from(total).saturating_sub(held);
    let mut claims: BinaryHeap<Reverse<Claim>> = candidates
        .iter()
        .enumerate()
        .filter(|(_, candidate)| candidate.weight > 0 && candidate.low < candidate.high)
        .map(|(position, candidate)| {
            Reverse(Claim { candidate: *candidate, position, share: candidate.low })
        })
        .collect();
    while left > 0 {
        let Some(Reverse(mut claim)) = claims.pop() else { break };
        claim.share += 1;
        left -= 1;
        shares[claim.position] = claim.share;
        if claim.share < claim.candidate.high {
            claims.push(Reverse(claim));
        }
    }
    shares
}

/// A candidate's entry in the priority queue. The smallest entry gets the next unit.
#[derive(Clone, Copy, Debug)]
struct Claim {
    candidate: Candidate,
    position: usize,
    share: u64,
}

impl Ord for Claim {
    fn cmp(&self, other: &Self) -> Ordering {
        let (a, b) = (u128::from(self.candidate.weight), u128::from(other.candidate.weight));
        let (p, q) = (2 * u128::from(self.share) + 1, 2 * u128::from(other.share) + 1);
        // Compare p / a with q / b: quotients first, then cross-multiplied remainders. The product p * b could need 129
        // bits. A remainder is less than its divisor, so these products fit in 128.
        (p / a)
            .cmp(&(q / b))
            .then_with(|| (p % a * b).cmp(&(q % b * a)))
            .then_with(|| self.candidate.id.cmp(&other.candidate.id))
            .then_with(|| self.position.cmp(&other.position))
    }
}

impl PartialOrd for Claim {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Claim {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Claim {}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(id: u64, weight: u64, low: u64, high: u64) -> Candidate {
        Candidate { id, weight, low, high }
    }

    #[test]
    fn ties_go_to_the_lower_id_in_any_order() {
        let candidates = [candidate(9, 1, 0, 9), candidate(4, 1, 0, 9), candidate(6, 1, 0, 9)];
        assert_eq!(quota(1, &candidates), [0, 1, 0]);
        assert_eq!(quota(2, &candidates), [0, 1, 1]);
        assert_eq!(quota(4, &candidates), [1, 2, 1]);
    }

    #[test]
    fn shares_are_rounded_to_the_nearest_integer() {
        // The exact shares of 7 units are 0.7, 2.1 and 4.2.
        let candidates = [candidate(1, 1, 0, 7), candidate(2, 3, 0, 7), candidate(3, 6, 0, 7)];
        assert_eq!(quota(7, &candidates), [1, 2, 4]);
    }

    #[test]
    fn minimums_and_maximums_hold_even_if_the_total_cannot_be_met() {
        let candidates = [candidate(1, 1, 2, 3), candidate(2, 100, 0, 4), candidate(3, 1, 5, 1)];
        assert_eq!(quota(0, &candidates), [2, 0, 5]);
        assert_eq!(quota(9, &candidates), [2, 2, 5]);
        assert_eq!(quota(1_000, &candidates), [3, 4, 5]);
        assert_eq!(quota(5, &[]), [0u64; 0]);
    }

    #[test]
    fn candidate_with_zero_weight_gets_only_its_minimum() {
        assert_eq!(quota(5, &[candidate(1, 0, 1, 9), candidate(2, 1, 0, 9)]), [1, 4]);
    }

    #[test]
    fn extreme_values_neither_overflow_nor_lose_precision() {
        let max = u64::MAX;
        let near = [candidate(1, max - 1, 0, 9), candidate(2, max, 0, 9)];
        assert_eq!(quota(1, &near), [0, 1]);
        assert_eq!(quota(2, &near), [1, 1]);
        let far = [candidate(1, max, max - 2, max), candidate(2, max, 0, 9)];
        assert_eq!(quota(max, &far), [max - 2, 2]);
        let over = [candidate(1, max, max - 2, max), candidate(2, max, max - 1, max)];
        assert_eq!(quota(max, &over), [max - 2, max - 1]);
    }
}
