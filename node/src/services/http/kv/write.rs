//! Puts, deletes and changes of a TTL, with their conditions and request ids.
//!
//! A call of the `Kv` service can expect only one state. If the key is in another that the condition also allows, the
//! write is tried again with that state. Each step has a request id of its own, so a repeat follows the stored failures
//! to the step that was applied.

use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv as _;
use annulus_text::json::json_line;
use annulus_types::{Error, ErrorKind};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use serde_json::json;
use tokio::time::Instant;

use super::condition::{Condition, Expect, UNREACHABLE_VERSION};
use super::failure::{self, Failure};
use super::input::REQUEST_ID;
use super::{Call, JSON, set};

pub(super) struct Write {
    pub(super) key: Bytes,
    pub(super) condition: Condition,
    /// `None` keeps the value if there is a TTL, and otherwise deletes the key.
    pub(super) value: Option<Bytes>,
    pub(super) ttl_ms: Option<u64>,
}

impl Write {
    fn keeps_value(&self) -> bool {
        self.value.is_none() && self.ttl_ms.is_some()
    }
}

pub(super) fn header_with(request_id: u128) -> v1::RequestHeader {
    v1::RequestHeader { op: Some(v1::OpId::of_request_id(request_id)), ..Default::default() }
}

impl Call<'_> {
    pub(super) async fn write(&mut self, write: &Write) -> Result<Response, Failure> {
        let deadline = Instant::now() + self.input.timeout;
        let Some(id) = self.input.request_id else {
            return self.write_in_steps(write, None, deadline).await;
        };
        let response = match self.write_in_steps(write, Some(id), deadline).await {
            Ok(response) => response,
            Err(failure) => match failure.error.kind {
                ErrorKind::PreconditionFailed { .. } => failure.into_response(),
                // The upgrade is not finished. Older nodes ignore the header, so refusing it would fail working programs.
                ErrorKind::Unimplemented if !write.keeps_value() => {
                    return self.write_in_steps(write, None, deadline).await;
                }
                _ => return Err(failure),
            },
        };
        Ok(self.echo_request_id(response))
    }

    /// Says that the request's id, if it has one, was honoured.
    pub(super) fn echo_request_id(&self, mut response: Response) -> Response {
        if let Some(id) = self.head.headers.get(REQUEST_ID) {
            response.headers_mut().insert(REQUEST_ID, id.clone());
        }
        response
    }

    async fn write_in_steps(
        &mut self,
        write: &Write,
        mut id: Option<u128>,
        deadline: Instant,
    ) -> Result<Response, Failure> {
        let mut expect = write.condition.first_expectation();
        loop {
            self.input.timeout = deadline.saturating_duration_since(Instant::now());
            if self.input.timeout.is_zero() {
                let stage = "waiting for the key to stay at one version".to_owned();
                return Err(Error::refused(ErrorKind::DeadlineExceeded { stage }).into());
            }
            let failure = match Box::pin(self.step(write, expect, id.map(header_with))).await {
                Ok(reply) => return self.written(reply),
                Err(status) => Failure::from(status),
            };
            let ErrorKind::PreconditionFailed { current } = failure.error.kind else {
                return Err(failure);
            };
            let current = current.map(|version| version.0);
            if current.is_none() && write.keeps_value() {
                return Ok(failure::not_found());
            }
            if !write.condition.holds(current) {
                return Err(failure);
            }
            expect = current.map_or(Expect::Absent, Expect::Version);
            id = id.map(|id| id.wrapping_add(1));
        }
    }

    async fn step(
        &self,
        write: &Write,
        expect: Expect,
        header: Option<v1::RequestHeader>,
    ) -> Result<v1::WriteReply, tonic::Status> {
        let (kv, key, ttl_ms) = (&self.api.kv, write.key.clone(), write.ttl_ms);
        let expected_version =
            if let Expect::Version(version) = expect { Some(version) } else { None };
        let reply = match (write.value.clone(), expect) {
            (None, _) if write.keeps_value() => {
                let expected_version =
                    expected_version.or((expect == Expect::Absent).then_some(UNREACHABLE_VERSION));
                let expire = v1::ExpireRequest { header, key, ttl_ms, expected_version };
                kv.expire(self.request(expire)).await?
            }
            (Some(value), Expect::Anything) => {
                let put = v1::PutRequest { header, key, value, ttl_ms, ..Default::default() };
                kv.put(self.request(put)).await?
            }
            (Some(value), Expect::Absent | Expect::Version(_)) => {
                let cas = v1::CasRequest {
                    header,
                    key,
                    value,
                    expected_version,
                    ttl_ms,
                    ..Default::default()
                };
                kv.cas(self.request(cas)).await?
            }
            (None, Expect::Anything | Expect::Version(_)) => {
                kv.delete(self.request(v1::DeleteRequest { header, key, expected_version })).await?
            }
            // Only a batch can require these.
            (value, Expect::Present | Expect::Absent) => {
                let kind = if value.is_some() { v1::BatchKind::Put } else { v1::BatchKind::Delete };
                let guard = if expect == Expect::Present {
                    v1::GuardKind::Present
                } else {
                    v1::GuardKind::Absent
                };
                let batch = v1::BatchRequest {
                    header,
                    keys: vec![key.clone()],
                    kinds: vec![kind.into()],
                    values: vec![value.unwrap_or_default()],
                    ttls_ms: ttl_ms.into_iter().collect(),
                    guard_keys: vec![key],
                    guard_kinds: vec![guard.into()],
                    guard_versions: vec![0],
                    ..Default::default()
                };
                kv.batch(self.request(batch)).await?.map(|reply| {
                    let version =
                        *reply.versions.first().expect("a batch returns a version per item");
                    v1::WriteReply { receipt: reply.receipt, version }
                })
            }
        };
        Ok(reply.into_inner())
    }

    fn written(&mut self, reply: v1::WriteReply) -> Result<Response, Failure> {
        self.observe(reply.receipt)?;
        let text = json_line(&json!({ "version": reply.version }));
        let mut response = ([(header::CONTENT_TYPE, JSON)], text).into_response();
        if reply.version > 0 {
            set(&mut response, "etag", format!("\"{}\"", reply.version));
        }
        Ok(response)
    }
}
