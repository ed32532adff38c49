//! The `Peer` service: links, snapshots, heartbeats, bootstrap and adoption calls, and manager commands.

use std::sync::Arc;

use annulus_proto::convert::{cluster_bytes, status_of};
use annulus_proto::v1;
use annulus_proto::v1::peer_server::Peer;
use annulus_raft::FrameStream;
use annulus_runtime::OnEnd;
use annulus_server::deadline::{deadline_of, working_limit};
use annulus_types::{Error, ErrorKind, NodeId};
use tonic::{Request, Response, Status, Streaming};

use crate::bootstrap::Bootstrapper;
use crate::bootstrap::adoption::Adopter;
use crate::control::command::Commands;
use crate::control::replicas::Replicas;
use crate::join::HostStarter;
use crate::local::Local;
use crate::report::replicas::ReplicaReporter;
use crate::store::Store;
use crate::view::{ClusterView, ManagerLeader};

pub(crate) struct PeerService {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) commands: Arc<Commands>,
    pub(crate) reporter: Arc<ReplicaReporter>,
    pub(crate) starter: Arc<HostStarter>,
    pub(crate) bootstrap: Arc<Bootstrapper>,
    pub(crate) adoption: Arc<Adopter>,
}

fn to_status(error: Error) -> Status {
    status_of(&error)
}

#[tonic::async_trait]
impl Peer for PeerService {
    type LinkStream = FrameStream;

    async fn link(
        &self,
        request: Request<Streaming<v1::Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        let host =
            self.view.opening_host().ok_or_else(|| to_status(self.view.serving.not_ready()))?;
        Ok(Response::new(host.accept_link(request.into_inner())))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::SnapshotReply>, Status> {
        let host =
            self.view.opening_host().ok_or_else(|| to_status(self.view.serving.not_ready()))?;
        host.accept_snapshot(request.into_inner()).await.map(Response::new)
    }

    async fn adopt(
        &self,
        request: Request<v1::AdoptRequest>,
    ) -> Result<Response<v1::AdoptReply>, Status> {
        let starter = Arc::clone(&self.starter);
        let request = request.into_inner();
        self.run_to_completion(async move { starter.adopt(&request).await }).await?;
        Ok(Response::new(v1::AdoptReply { info: Some((&self.local.info).into()) }))
    }

    async fn describe(
        &self,
        _request: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeReply>, Status> {
        let identity = self.local.data_dir.lock().identity();
        Ok(Response::new(v1::DescribeReply {
            cluster_id: cluster_bytes(identity.cluster),
            info: Some((&self.local.info).into()),
            incarnation: identity.incarnation,
            features: annulus_peers::Capabilities::OWN.features,
            machine_version: annulus_peers::MAX_MACHINE_VERSION.into(),
            can_split: self.store.engine.is_crash_safe(),
            requires_tls: Some(self.local.options.auth.requires_tls),
        }))
    }

    async fn found(
        &self,
        request: Request<v1::FoundRequest>,
    ) -> Result<Response<v1::FoundReply>, Status> {
        let bootstrap = Arc::clone(&self.bootstrap);
        let request = request.into_inner();
        self.run_to_completion(async move { bootstrap.found(request).await }).await?;
        Ok(Response::new(v1::FoundReply {}))
    }

    async fn push(
        &self,
        request: Request<v1::PushRequest>,
    ) -> Result<Response<v1::PushReply>, Status> {
        let replicas = Arc::clone(&self.replicas);
        let request = request.into_inner();
        let handled = self.run_to_completion(async move { replicas.handle_push(request).await });
        handled.await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatReply>, Status> {
        let request = request.into_inner();
        let manager = match self.view.manager_leader() {
            ManagerLeader::Here(manager) => manager,
            ManagerLeader::At(node) => return Err(to_status(not_leader(Some(node)))),
            ManagerLeader::Unknown => return Err(to_status(not_leader(None))),
        };
        let reply = Box::pin(manager.heartbeat(&request)).await.map_err(to_status)?;
        if reply.admitted
            && let Some(info) = request.info
        {
            // Record the node's address, which may be new, because the manager sends its commands there.
            self.view.book.record_self_reported(info.into());
        }
        Ok(Response::new(reply))
    }

    async fn command(
        &self,
        request: Request<v1::CommandRequest>,
    ) -> Result<Response<v1::CommandReply>, Status> {
        let limit = deadline_of(request.metadata()).map(working_limit);
        let commands = Arc::clone(&self.commands);
        let request = request.into_inner();
        let done = self.run_to_completion(async move { commands.run(request, limit).await });
        done.await.map(Response::new)
    }

    async fn survey(
        &self,
        _request: Request<v1::SurveyRequest>,
    ) -> Result<Response<v1::SurveyReply>, Status> {
        Ok(Response::new(Box::pin(self.reporter.survey()).await))
    }

    async fn begin_era(
        &self,
        request: Request<v1::BeginEraRequest>,
    ) -> Result<Response<v1::SurveyReply>, Status> {
        let adoption = Arc::clone(&self.adoption);
        let request = request.into_inner();
        let result = self.run_to_completion(async move { adoption.begin_era(&request).await });
        result.await.map(Response::new)
    }

    async fn appoint(
        &self,
        request: Request<v1::AppointRequest>,
    ) -> Result<Response<v1::AppointReply>, Status> {
        let adoption = Arc::clone(&self.adoption);
        let request = request.into_inner();
        self.run_to_completion(async move { adoption.appoint(request).await }).await?;
        Ok(Response::new(v1::AppointReply {}))
    }
}

fn not_leader(leader: Option<NodeId>) -> Error {
    Error::refused(ErrorKind::NotLeader { leader })
}

impl PeerService {
    /// Runs a command in its own task, so that a disconnecting caller cannot cancel it halfway.
    async fn run_to_completion<T, F>(&self, command: F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (done, finished) = tokio::sync::oneshot::channel();
        self.local.env.tasks.spawn("peer command", OnEnd::Ignore, async move {
            // Sending fails only if the caller has disconnected.
            let _ = done.send(command.await);
        });
        match finished.await {
            Ok(result) => result.map_err(to_status),
            Err(_) => Err(Status::unavailable("the node is stopping")),
        }
    }
}
