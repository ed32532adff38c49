//! A peer gRPC server for a host or a fake peer. It serves only links and snapshots.
//!
//! A host also accepts plain links. A fake peer declines them, like an older release.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use annulus_proto::v1;
use annulus_proto::v1::peer_server::{Peer, PeerServer};
use annulus_runtime::{Listener, Stream};
use futures_util::StreamExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};

use crate::host::Host;
use crate::testing::support::fake_server::FakeServer;
use crate::transport::server::FrameStream;

/// Serves links until the listener's process ends.
pub(crate) async fn serve(listener: Arc<dyn Listener>, host: Arc<Host>) {
    run(listener, Links::Host(host)).await;
}

pub(crate) async fn serve_fake(listener: Arc<dyn Listener>, server: Arc<FakeServer>) {
    run(listener, Links::FakeServer(server)).await;
}

async fn run(listener: Arc<dyn Listener>, links: Links) {
    let incoming = futures_util::stream::unfold(listener, |listener| async move {
        let (stream, _) = listener.accept().await.ok()?;
        Some((stream, listener))
    });
    let host = match &links {
        Links::Host(host) => Some(Arc::clone(host)),
        Links::FakeServer(_) => None,
    };
    let incoming = incoming.map(move |stream: Stream| {
        let Some(host) = host.clone() else { return Ok::<_, io::Error>(Incoming(stream)) };
        let tasks = host.env.tasks.clone();
        let serve = move |stream: Stream| async move { host.serve_plain_link(stream).await };
        Ok(Incoming(annulus_peers::plain::divert(stream, tasks, serve)))
    });
    let server = Server::builder().add_service(PeerServer::new(links));
    // The server ends with its process, so the result does not matter.
    drop(server.serve_with_incoming(incoming).await);
}

enum Links {
    Host(Arc<Host>),
    FakeServer(Arc<FakeServer>),
}

#[tonic::async_trait]
impl Peer for Links {
    type LinkStream = FrameStream;

    async fn link(
        &self,
        request: Request<Streaming<v1::Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        let frames = request.into_inner();
        Ok(Response::new(match self {
            Self::Host(host) => host.accept_link(frames),
            Self::FakeServer(server) => server.accept_link(frames),
        }))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::SnapshotReply>, Status> {
        match self {
            Self::Host(host) => host.accept_snapshot(request.into_inner()).await.map(Response::new),
            Self::FakeServer(_) => Err(Status::unimplemented("the fake peer serves only links")),
        }
    }

    async fn adopt(
        &self,
        _request: Request<v1::AdoptRequest>,
    ) -> Result<Response<v1::AdoptReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn describe(
        &self,
        _request: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn found(
        &self,
        _request: Request<v1::FoundRequest>,
    ) -> Result<Response<v1::FoundReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn push(
        &self,
        _request: Request<v1::PushRequest>,
    ) -> Result<Response<v1::PushReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn heartbeat(
        &self,
        _request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn command(
        &self,
        _request: Request<v1::CommandRequest>,
    ) -> Result<Response<v1::CommandReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn survey(
        &self,
        _request: Request<v1::SurveyRequest>,
    ) -> Result<Response<v1::SurveyReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn begin_era(
        &self,
        _request: Request<v1::BeginEraRequest>,
    ) -> Result<Response<v1::SurveyReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }

    async fn appoint(
        &self,
        _request: Request<v1::AppointRequest>,
    ) -> Result<Response<v1::AppointReply>, Status> {
        Err(Status::unimplemented("not served in tests"))
    }
}

/// Adapts a simulated stream to tonic.
struct Incoming(Stream);

impl Connected for Incoming {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
