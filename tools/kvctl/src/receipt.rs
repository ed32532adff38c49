//! The output of a write that returns a receipt.

use annulus_text::json::BytesField;
use annulus_text::receipt::ReceiptView;
use annulus_types::{Receipt, Revision};
use bytes::Bytes;
use serde::Serialize;

/// JSON output of a write. A key or value that is not UTF-8 appears in a separate `_base64` field.
#[derive(Debug, Serialize)]
pub struct WriteView {
    #[serde(flatten)]
    key: BytesField,
    /// The key's new version, or 0 if the key was deleted.
    version: u64,
    receipt: ReceiptView,
}

pub fn write_view(key: &Bytes, version: Revision, receipt: &Receipt) -> WriteView {
    let key = BytesField::new("key", key);
    WriteView { key, version: version.0, receipt: receipt.into() }
}
