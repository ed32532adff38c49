//! The fake node's pipeline, which dispatches each call to its unary handler.

use annulus_proto::convert::error_of;
use annulus_proto::v1::kv_server::Kv;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::PIPELINE_KEEPALIVE_INTERVAL;
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};

use super::super::*;
use super::fake::Node;

pub(super) type Replies = BoxStream<'static, Result<v1::PipelineReply, Status>>;

/// Serves the calls in `requests` concurrently, and sends keepalives if `beats` is set.
pub(super) fn serve(node: Node, requests: Streaming<v1::PipelineRequest>, beats: bool) -> Replies {
    let calls = requests.take_while(|message| ready(message.is_ok())).flat_map(|message| {
        let sections = message.map(|message| message.sections).unwrap_or_default();
        stream::iter(sections.into_iter().flat_map(|section| {
            let header = section.header.unwrap_or_default();
            section.calls.into_iter().map(move |call| (header.clone(), call))
        }))
    });
    let answers = calls
        .map(move |(header, call)| answered(node.clone(), header, call))
        .buffer_unordered(10_000)
        .map(|answer| Ok(v1::PipelineReply { answers: vec![answer] }));
    let beat = stream::unfold((), |()| async {
        tokio::time::sleep(PIPELINE_KEEPALIVE_INTERVAL).await;
        Some((Ok(v1::PipelineReply::default()), ()))
    });
    if beats { stream::select(answers, beat).boxed() } else { answers.boxed() }
}

async fn answered(
    node: Node,
    header: v1::RequestHeader,
    call: v1::PipelineCall,
) -> v1::PipelineAnswer {
    let header = Some(v1::RequestHeader { op: call.op, ..header });
    macro_rules! dispatch {
        ($($rpc:ident($request:ident) -> $reply:ident, $call:ident -> $answer:ident $spec:tt)+ ; $($rest:tt)*) => {
            match call.call.expect("the call is set") {
                $(Message::$call(mut message) => {
                    message.header = header;
                    node.$rpc(Request::new(message)).await.map(Response::into_inner).map(Answer::$answer)
                })+
            }
        };
    }
    let done = annulus_proto::for_each_call!(dispatch);
    let answer = done.unwrap_or_else(|status| Answer::Error((&error_of(&status)).into()));
    v1::PipelineAnswer { id: call.id, answer: Some(answer) }
}
