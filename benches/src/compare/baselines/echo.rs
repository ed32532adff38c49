//! The server for the `echo` and `stream` baselines. It has a node's gRPC interface, but stores nothing and returns a
//! fixed value for every read, so it measures only the cost of the transport.

use std::net::SocketAddr;

use annulus_proto::calls::Pipelined;
use annulus_proto::v1::kv_server::{Kv, KvServer};
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::{
    self, GetReply, MultiGetReply, MultiGetRequest, PipelineAnswer, PipelineReply, PipelineRequest,
};
use annulus_types::limits::CLIENT_WINDOW_BYTES;
use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Serves until the process is killed.
pub async fn serve(addr: SocketAddr, value_bytes: usize) -> Result<()> {
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(CLIENT_WINDOW_BYTES)
        .initial_connection_window_size(CLIENT_WINDOW_BYTES)
        .add_service(KvServer::new(Echo(vec![b'v'; value_bytes].leak())));
    server.serve(addr).await.with_context(|| format!("cannot run the echo server on {addr}"))
}

/// Holds the value. It is static, so that replies share no reference count.
struct Echo(&'static [u8]);

fn found(value: &'static [u8]) -> Answer {
    Answer::Found(GetReply { found: true, value: Bytes::from_static(value), ..GetReply::default() })
}

type Reply<T> = Result<Response<T>, Status>;

impl Echo {
    async fn reply<R: Pipelined<Reply: Default>>(&self, _: Request<R>) -> Reply<R::Reply> {
        Ok(Response::new(R::reply(found(self.0)).unwrap_or_default()))
    }
}

#[tonic::async_trait]
impl Kv for Echo {
    type PipelineStream = BoxStream<'static, Result<PipelineReply, Status>>;

    annulus_proto::for_each_call!(annulus_proto::unary_methods, reply);

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Reply<Self::PipelineStream> {
        let value = self.0;
        let replies = request.into_inner().map(move |message| {
            let calls = message?.sections.into_iter().flat_map(|section| section.calls);
            let answer = |id| PipelineAnswer { id, answer: Some(found(value)) };
            Ok(PipelineReply { answers: calls.map(|call| answer(call.id)).collect() })
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn scan(&self, _: Request<v1::ScanRequest>) -> Reply<v1::ScanReply> {
        Err(Status::unimplemented("Scan"))
    }

    async fn count(&self, _: Request<v1::CountRequest>) -> Reply<v1::CountReply> {
        Err(Status::unimplemented("Count"))
    }

    async fn delete_range(
        &self,
        _: Request<v1::DeleteRangeRequest>,
    ) -> Reply<v1::DeleteRangeReply> {
        Err(Status::unimplemented("DeleteRange"))
    }

    async fn close_snapshot(
        &self,
        _: Request<v1::CloseSnapshotRequest>,
    ) -> Reply<v1::CloseSnapshotReply> {
        Err(Status::unimplemented("CloseSnapshot"))
    }

    async fn multi_get(&self, _: Request<MultiGetRequest>) -> Reply<MultiGetReply> {
        Err(Status::unimplemented("the echo server does not implement MultiGet"))
    }
}
