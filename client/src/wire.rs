//! Sends pipeline messages as unary RPCs, so that both transports use the same request and reply types.

use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::limits;

use crate::channels::{Channel, Limits, ReplyFuture, timed};

/// A `Kv` client that accepts the largest allowed messages.
pub(crate) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(limits::DECODE_BYTES)
        .max_encoding_message_size(limits::DECODE_BYTES)
}

/// Sends a call as a unary RPC.
pub(crate) fn unary(
    channel: Channel,
    header: v1::RequestHeader,
    call: Call,
    limit: Limits,
) -> ReplyFuture<Answer> {
    let mut kv = kv(channel);
    macro_rules! send {
        ($($rpc:ident($request:ident) -> $reply:ident, $call:ident -> $answer:ident $spec:tt)+ ; $($rest:tt)*) => {
            match call {
                $(Call::$call(mut message) => {
                    message.header = Some(header);
                    Box::pin(async move {
                        Ok(kv.$rpc(timed(message, limit)).await?.map(Answer::$answer))
                    })
                })+
            }
        };
    }
    annulus_proto::for_each_call!(send)
}
