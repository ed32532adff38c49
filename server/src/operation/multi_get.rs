//! Reads keys of any number of shards. `kv::multi` executes it.

use annulus_proto::v1;
use annulus_types::Error;
use annulus_types::limits::MULTI_GET_KEYS;

pub(crate) fn validate(request: &v1::MultiGetRequest) -> Result<(), Error> {
    let count = request.keys.len();
    if count == 0 || count > MULTI_GET_KEYS {
        let message = format!("must have 1 to {MULTI_GET_KEYS} elements, has {count}");
        return Err(Error::bad_request("keys", message));
    }
    Ok(())
}
