//! Public items that were renamed are still available under their released names.

use std::time::Duration;

use annulus_proto::{Headed, convert, v1};
use annulus_runtime::{Clock, RealDisk, disk};
use annulus_types::{ClusterId, Error, limits, session};

#[test]
fn renamed_constants_keep_their_values_under_their_old_names() {
    assert_eq!((limits::ENDS_PER_ENTRY, limits::TTL_MS_MOST), (1_000, 3_155_760_000_000));
    assert_eq!((limits::DEADLINE_DEFAULT.as_secs(), limits::DEADLINE_MOST.as_secs()), (5, 60));
    assert_eq!(limits::PIPELINE_BEAT, limits::PIPELINE_KEEPALIVE_INTERVAL);
    assert_eq!((session::SHARDS_MOST, annulus_proto::PROTOCOL_OLDEST), (session::MAX_SHARDS, 1));
    assert_eq!(convert::DETAIL_BYTES_MOST, convert::MAX_DETAIL_BYTES);
}

#[tokio::test]
async fn renamed_functions_can_still_be_called_by_their_old_names() {
    assert!(ClusterId([0; 16]).is_unborn());
    assert!(Headed::header(&v1::OverviewRequest::default()).is_none());
    let status = convert::foreign_status_of(&Error::bad_request("key", "is empty"));
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    disk::create_folder(&RealDisk, env!("CARGO_TARGET_TMPDIR").as_ref()).unwrap();

    let clock = Clock::simulated(1_000, 0);
    let before = clock.boot();
    clock.sleep_machine(Duration::from_secs(1));
    assert!(clock.boot().0 - before.0 >= 1_000_000);
}
