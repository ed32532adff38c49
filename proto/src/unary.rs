//! One path through tonic for all unary RPCs.
//!
//! tonic is generic over the messages of an RPC, so the compiler would copy its framing, compression and status
//! handling for each of them. The build script therefore makes the generated clients and servers call this module,
//! which hides the message types from tonic. That costs a few allocations per call, and copies no payload.

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, BoxFuture, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

/// An outgoing message of any type.
pub(crate) type Outgoing = Box<dyn FnOnce(&mut EncodeBuf<'_>) + Send + Sync>;

fn outgoing<M: Message + 'static>(message: M) -> Outgoing {
    Box::new(move |buffer| {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
    })
}

/// Decodes a message without a bound on its fields.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Encodes any message, and leaves incoming ones to the caller to decode.
#[derive(Default)]
pub(crate) struct UnaryCodec {}

impl Codec for UnaryCodec {
    type Encode = Outgoing;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self {}
    }

    fn decoder(&mut self) -> Self {
        Self {}
    }
}

impl Encoder for UnaryCodec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, write: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        write(buffer);
        Ok(())
    }
}

impl Decoder for UnaryCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Sends a client's request, and decodes the reply.
pub(crate) async fn call<T, Q, R>(
    grpc: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    codec: UnaryCodec,
) -> Result<Response<R>, Status>
where
    T: GrpcService<Body>,
    T::ResponseBody: HttpBody<Error: Into<StdError>> + Send + 'static,
    Q: Message + 'static,
    R: Message + Default,
{
    let response = grpc.unary(request.map(outgoing), path, codec).await?;
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

type PendingReply = BoxFuture<Response<Outgoing>, Status>;

/// A server's method of any type.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> Result<PendingReply, Status> + Send>);

impl Method {
    pub(crate) fn new<Q: 'static, S>(mut method: S, decode: fn(Bytes) -> Result<Q, Status>) -> Self
    where
        S: UnaryService<Q, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let reply = method.call(Request::from_parts(metadata, extensions, decode(bytes)?));
            Ok(Box::pin(async move { Ok(reply.await?.map(outgoing)) }))
        }))
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Outgoing;
    type Future = PendingReply;

    fn call(&mut self, request: Request<Bytes>) -> PendingReply {
        (self.0)(request).unwrap_or_else(|status| Box::pin(std::future::ready(Err(status))))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_generated_unary_call_uses_this_module() {
        let code = include_str!(concat!(env!("OUT_DIR"), "/annulus.v1.rs"));
        let methods = code.matches("tonic::server::UnaryService<").count();
        assert!(methods > 0);
        assert_eq!(code.matches("crate::unary::call(").count(), methods, "in the clients");
        assert_eq!(code.matches("crate::unary::Method::new(").count(), methods, "in the servers");
    }
}
