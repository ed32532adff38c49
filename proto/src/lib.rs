//! The Annulus wire protocol: generated messages and services, and their conversions to and from the domain types of
//! `annulus-types`.
//!
//! Payloads are decoded to [`bytes::Bytes`] without copying. Copy a payload before keeping it, or it pins the whole
//! decode buffer.

mod admin_request;
#[doc(hidden)]
pub mod calls;
#[doc(hidden)]
pub mod codec;
pub mod convert;
pub mod metadata;
mod quota;
mod unary;

pub use admin_request::AdminRequest;
#[doc(hidden)]
pub use quota::printable;

/// Messages and services of protocol version 1.
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::large_enum_variant,
    reason = "generated code"
)]
pub mod v1 {
    tonic::include_proto!("annulus.v1");
}

/// All `.proto` files as an encoded `FileDescriptorSet`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The protocol version spoken on peer links.
pub const PROTOCOL: u32 = 1;
/// The oldest protocol version understood on peer links.
pub const MIN_PROTOCOL: u32 = 1;

// Names from earlier releases.
#[doc(hidden)]
pub use self::{AdminRequest as Headed, MIN_PROTOCOL as PROTOCOL_OLDEST};
