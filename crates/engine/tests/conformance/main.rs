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

/// Instantiates the tests for every engine configuration, and the persistence tests for those with a disk.
macro_rules! conformance {
    ($($module:ident $variant:ident)*; $($disk_module:ident $disk_variant:ident)*) => {
        $(on! { $module $variant:
            suite::batch_is_fully_applied_and_the_last_change_to_a_key_wins
            suite::key_of_invalid_length_rejects_the_whole_batch
            suite::empty_value_differs_from_a_missing_key
            suite::read_of_several_keys_stops_at_the_byte_limit
            suite::read_from_the_cache_matches_a_normal_read
            suite::largest_keys_and_values_round_trip
            suite::range_reads_are_ordered_and_paged
            suite::view_is_unaffected_by_later_writes
            suite::view_returns_no_rows_outside_its_key_range
            suite::range_delete_keeps_neighbouring_keys
            suite::statistics_report_the_size_of_the_data
            isolation::reads_never_mix_batches
            model::random_operations_behave_like_a_sorted_map;
        })*
        $(on! { $disk_module $disk_variant:
            suite::reopened_engine_holds_a_prefix_of_the_applied_batches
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
