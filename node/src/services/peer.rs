//! The `Peer` service: the link, snapshots, heartbeats, and the commands of birth and manager.

use std::sync::Arc;

use annulus_proto::convert::{cluster_bytes, status_of};
use annulus_proto::v1;
use annulus_proto::v1::peer_server::Peer;
use annulus_raft::FrameStream;
use annulus_runtime::OnEnd;
use annulus_server::deadline::{deadline_of, working_limit};
use annulus_types::{Error, ErrorKind, NodeId};
use tonic::{Request, Response, Status, Streaming};

use crate::birth::{self, adoption};
use crate::obey::{command, table};
use crate::{Lead, Node};

/// See the module.
pub(crate) struct PeerService(pub(crate) Arc<Node>);

fn refuse(error: Error) -> Status {
    status_of(&error)
}

#[tonic::async_trait]
impl Peer for PeerService {
    type LinkStream = FrameStream;

    async fn link(
        &self,
        request: Request<Streaming<v1::Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        let host = self.0.opening_host().ok_or_else(|| Status::unavailable("not born yet"))?;
        Ok(Response::new(host.accept_link(request.into_inner())))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::SnapshotReply>, Status> {
        let host = self.0.opening_host().ok_or_else(|| Status::unavailable("not born yet"))?;
        host.accept_snapshot(request.into_inner()).await.map(Response::new)
    }

    async fn adopt(
        &self,
        request: Request<v1::AdoptRequest>,
    ) -> Result<Response<v1::AdoptReply>, Status> {
        let node = Arc::clone(&self.0);
        let request = request.into_inner();
        self.to_its_end(async move { birth::adopt(&node, &request).await }).await?;
        Ok(Response::new(v1::AdoptReply { info: Some((&self.0.info).into()) }))
    }

    async fn describe(
        &self,
        _request: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeReply>, Status> {
        let identity = self.0.folder.lock().identity();
        Ok(Response::new(v1::DescribeReply {
            cluster_id: cluster_bytes(identity.cluster),
            info: Some((&self.0.info).into()),
            incarnation: identity.incarnation,
            features: annulus_peers::Abilities::OWN.features,
        }))
    }

    async fn found(
        &self,
        request: Request<v1::FoundRequest>,
    ) -> Result<Response<v1::FoundReply>, Status> {
        let node = Arc::clone(&self.0);
        let request = request.into_inner();
        self.to_its_end(async move { birth::found(&node, request).await }).await?;
        Ok(Response::new(v1::FoundReply {}))
    }

    async fn push(
        &self,
        request: Request<v1::PushRequest>,
    ) -> Result<Response<v1::PushReply>, Status> {
        let node = Arc::clone(&self.0);
        let request = request.into_inner();
        let taken = self.to_its_end(async move { table::take(&node, request).await });
        taken.await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatReply>, Status> {
        let request = request.into_inner();
        let manager = match self.0.lead() {
            Lead::Here(manager) => manager,
            Lead::At(node) => return Err(refuse(not_leader(Some(node)))),
            Lead::Unknown => return Err(refuse(not_leader(None))),
        };
        let reply = Box::pin(manager.heartbeat(&request)).await.map_err(refuse)?;
        if reply.admitted
            && let Some(info) = request.info
        {
            // It may be new, or have come back elsewhere; commands go there.
            self.0.book.told(info.into());
        }
        Ok(Response::new(reply))
    }

    async fn command(
        &self,
        request: Request<v1::CommandRequest>,
    ) -> Result<Response<v1::CommandReply>, Status> {
        let limit = deadline_of(request.metadata()).map(working_limit);
        let node = Arc::clone(&self.0);
        let request = request.into_inner();
        let done = self.to_its_end(async move { command::run(&node, request, limit).await });
        done.await.map(Response::new)
    }

    async fn survey(
        &self,
        _request: Request<v1::SurveyRequest>,
    ) -> Result<Response<v1::SurveyReply>, Status> {
        Ok(Response::new(Box::pin(self.0.survey()).await))
    }

    async fn begin_era(
        &self,
        request: Request<v1::BeginEraRequest>,
    ) -> Result<Response<v1::SurveyReply>, Status> {
        let node = Arc::clone(&self.0);
        let request = request.into_inner();
        let begun = self.to_its_end(async move { adoption::begin_era(&node, &request).await });
        begun.await.map(Response::new)
    }

    async fn appoint(
        &self,
        request: Request<v1::AppointRequest>,
    ) -> Result<Response<v1::AppointReply>, Status> {
        let node = Arc::clone(&self.0);
        let request = request.into_inner();
        self.to_its_end(async move { adoption::appoint(&node, request).await }).await?;
        Ok(Response::new(v1::AppointReply {}))
    }
}

fn not_leader(leader: Option<NodeId>) -> Error {
    Error::refused(ErrorKind::NotLeader { leader })
}

impl PeerService {
    /// Runs a command in a task of its own: a caller that goes away loses the answer, and never cuts
    /// a birth in two.
    async fn to_its_end<T, F>(&self, command: F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (done, answer) = tokio::sync::oneshot::channel();
        self.0.env.tasks.spawn("peer command", OnEnd::Ignore, async move {
            // The caller may be gone.
            let _ = done.send(command.await);
        });
        match answer.await {
            Ok(result) => result.map_err(refuse),
            Err(_) => Err(Status::unavailable("the node is stopping")),
        }
    }
}
