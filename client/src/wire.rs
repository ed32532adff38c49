//! The messages of calls, in the one form that both ways to a node take: many over one stream, or one by
//! itself.

use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::limits;
use tonic::transport::Channel;

use crate::channels::{Limits, Sending, timed};

/// The service, with room for the largest messages.
pub(crate) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(limits::DECODE_BYTES)
        .max_encoding_message_size(limits::DECODE_BYTES)
}

/// Sends a call by itself.
pub(crate) fn alone(
    channel: Channel,
    header: v1::RequestHeader,
    call: Call,
    limit: Limits,
) -> Sending<Answer> {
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
