//! Reads keys at one instant. `kv::transactions` executes it.

use annulus_proto::v1;
use annulus_types::Error;
use annulus_types::limits::TXN_KEYS;

use super::fields::check_count;
use super::{Origin, Scan, Work};

pub(super) fn validate(request: v1::TxnGetRequest, _: Origin) -> Result<Work, Error> {
    let count = request.keys.len();
    if count > TXN_KEYS {
        let message =
            format!("must have 1 to {TXN_KEYS} elements, has {count}; use a snapshot for more");
        return Err(Error::bad_request("keys", message));
    }
    check_count("keys", count, 1..=TXN_KEYS)?;
    Ok(Work::Scan(Box::new(Scan::Atomic(request.keys))))
}
