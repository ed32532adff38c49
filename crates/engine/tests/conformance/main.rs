//! The conformance suite for the `annulus_engine::Engine` contract. It runs on each engine with default options and
//! with options that exercise rare paths (constant memtable flushes, views that spill to disk).
//!
//! It covers clean restarts, but not power loss.

mod corruption;
mod fixture;
mod isolation;
mod model;
mod quarantine;
mod suite;

macro_rules! on {
    ($($module:ident $variant:ident: $($suite:ident::$test:ident)*;)*) => {
        $(mod $module {
            use crate::fixture::Variant;
            $(#[test]
            fn $test() {
                crate::$suite::$test(Variant::$variant);
            })*
        })*
    };
}

/// The tests that every variant passes, and those that need a disk.
macro_rules! conformance {
    ($($module:ident $variant:ident)*; $($disk_module:ident $disk_variant:ident)*) => {
        $(on! { $module $variant:
            suite::batch_is_fully_applied_and_last_change_wins
            suite::invalid_key_length_rejects_whole_batch
            suite::empty_value_differs_from_absent_key
            suite::read_stops_at_byte_limit
            suite::cached_read_matches_full_read
            suite::largest_keys_and_values_round_trip
            suite::range_reads_are_ordered_and_paged
            suite::view_is_unaffected_by_later_writes
            suite::view_reads_are_clamped_to_view_range
            suite::range_delete_keeps_neighbouring_keys
            suite::stats_count_bytes
            isolation::reads_never_mix_batches
            model::random_operations_match_model;
        })*
        $(on! { $disk_module $disk_variant:
            suite::reopened_engine_holds_prefix_of_batches
            suite::dropped_view_leaves_no_state_behind
            quarantine::corrupt_directory_is_quarantined
            quarantine::locked_directory_is_not_quarantined;
        })*
    };
}

conformance! {
    memory Memory
    fjall Fjall
    fjall_with_tiny_memtables FjallTiny
    sled Sled
    sled_with_spilled_views SledSpilling;
    fjall_on_disk Fjall
    fjall_with_tiny_memtables_on_disk FjallTiny
    sled_on_disk Sled
    sled_with_spilled_views_on_disk SledSpilling
}
