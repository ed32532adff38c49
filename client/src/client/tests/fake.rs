//! A node that follows a script. Behind all of a cluster lies one [`Shard`].

use std::collections::{BTreeMap, VecDeque};

use annulus_proto::convert::{Item, Items, header_of, status_of};
use annulus_proto::v1::kv_server::Kv;
use annulus_proto::v1::routes_server::Routes;
use annulus_types::{
    Epoch, Error as Said, Mode, NodeId, Receipt, ReplicaId, Role, ServedBy, ShardId, token_of,
};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::super::*;
use super::cluster::CLUSTER;
use super::piped::{Replies, serve};
use super::shard::{Judged, Shard};

/// What a node does with the next request; without a script it serves.
#[derive(Clone, Debug)]
pub(super) enum Play {
    /// Refuses it, and does nothing else.
    Refuse(Said),
    /// Answers a read with a value that does not fit its checksum.
    Damage,
    /// Keeps it, and never says a word.
    Hang,
    /// Serves it, and says that the outcome is not known.
    LoseReply,
    /// Serves it, and never says a word.
    Swallow,
    /// Serves it, then answers nothing at all, not even probes.
    Freeze,
    /// Serves it after something else has happened.
    Meanwhile(fn(&mut Shard)),
}

pub(super) fn not_leader(leader: Option<u32>) -> Play {
    Play::Refuse(Said::refused(ErrorKind::NotLeader { leader: leader.map(NodeId) }))
}

pub(super) fn unknown() -> Play {
    Play::Refuse(Said::unknown(ErrorKind::OutcomeUnknown))
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) state: Arc<Mutex<NodeState>>,
    pub(super) shard: Arc<Mutex<Shard>>,
}

#[derive(Debug, Default)]
pub(super) struct NodeState {
    /// For requests for keys.
    pub(super) script: VecDeque<Play>,
    /// For requests about writers.
    pub(super) asides: VecDeque<Play>,
    /// Of requests for keys.
    pub(super) heard: Vec<v1::RequestHeader>,
    pub(super) table: Option<RoutingTable>,
    pub(super) table_asked: usize,
    /// In which it says that it leads.
    pub(super) term: u64,
    /// What the node holds, if it is cut off from the others.
    pub(super) past: Option<Shard>,
    /// What it says instead of an answer, by shard, to whom asks for many keys.
    pub(super) refused: BTreeMap<ShardId, Said>,
    /// Keys that it answers for in one message.
    pub(super) room: Option<usize>,
    pub(super) pipes: Pipes,
    /// Whether it stands still, and everybody who asks waits.
    pub(super) is_still: watch::Sender<bool>,
}

/// A request for what a node may show.
struct View {
    mode: Mode,
    /// What the session has seen.
    seen: u64,
    pub(super) past: Option<Shard>,
}

impl View {
    /// The state that may be shown, by the promises of the mode.
    fn of<'a>(&'a self, present: &'a Shard) -> Result<&'a Shard, Said> {
        let shown = self.past.as_ref().unwrap_or(present);
        match self.mode {
            Mode::Session if shown.revision >= self.seen => Ok(shown),
            // Only a leader could tell whether there is more, and it cannot be asked.
            Mode::Session if self.past.is_some() => {
                Err(Said::refused(ErrorKind::NotLeader { leader: None }))
            }
            Mode::Session => Err(Said::refused(ErrorKind::HistoryLost)),
            Mode::Bounded if self.past.is_some() => {
                Err(Said::refused(ErrorKind::TooStale { limit_us: 1, actual_us: None }))
            }
            Mode::Any => Ok(shown),
            Mode::Bounded | Mode::Linearizable | Mode::Write => Ok(present),
        }
    }
}

/// How a node takes calls over one stream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Pipes {
    /// As it should.
    #[default]
    Served,
    /// It is too old to know them.
    Unknown,
    /// Without signs of life.
    Mute,
}

type Answer<T> = Result<Response<T>, Status>;

impl Node {
    /// A request for keys, by the script.
    async fn serve<T: Send>(
        &self,
        header: Option<v1::RequestHeader>,
        work: impl FnOnce(&mut Shard) -> Result<T, Said> + Send,
    ) -> Result<T, Status> {
        let header = header.unwrap_or_default();
        self.shard.lock().names.extend(header.op);
        let play = {
            let mut state = self.state.lock();
            state.heard.push(header);
            state.script.pop_front()
        };
        self.play(play, work).await
    }

    /// A request about writers.
    async fn serve_aside<T: Send>(
        &self,
        work: impl FnOnce(&mut Shard) -> Result<T, Said> + Send,
    ) -> Result<T, Status> {
        let play = self.state.lock().asides.pop_front();
        self.play(play, work).await
    }

    async fn wait_while_still(&self) {
        let mut is_still = self.state.lock().is_still.subscribe();
        // A node that is gone does not go on.
        drop(is_still.wait_for(|is_still| !is_still).await);
    }

    async fn play<T: Send>(
        &self,
        play: Option<Play>,
        work: impl FnOnce(&mut Shard) -> Result<T, Said> + Send,
    ) -> Result<T, Status> {
        self.wait_while_still().await;
        match &play {
            Some(Play::Refuse(error)) => return Err(status_of(error)),
            Some(Play::Hang) => return std::future::pending().await,
            _ => {}
        }
        let done = {
            let mut shard = self.shard.lock();
            if let Some(Play::Meanwhile(happens)) = &play {
                happens(&mut shard);
            }
            work(&mut shard)
        };
        match play {
            Some(Play::LoseReply) => Err(status_of(&Said::unknown(ErrorKind::OutcomeUnknown))),
            Some(Play::Swallow) => std::future::pending().await,
            Some(Play::Freeze) => {
                self.state.lock().is_still.send_replace(true);
                std::future::pending().await
            }
            _ => done.map_err(|error| status_of(&error)),
        }
    }

    /// What a read asks for.
    fn view(&self, header: Option<&v1::RequestHeader>) -> Result<View, Said> {
        let header = header_of(header)?;
        let mode = match header.consistency {
            Consistency::Linearizable => Mode::Linearizable,
            Consistency::Session => Mode::Session,
            Consistency::Bounded(_) => Mode::Bounded,
            Consistency::Any => Mode::Any,
        };
        let seen = match header.session {
            Some(token) if token.cluster() != CLUSTER => {
                return Err(Said::refused(ErrorKind::WrongCluster { actual: CLUSTER }));
            }
            Some(token) => token.get(ShardId(0)).0,
            None => 0,
        };
        Ok(View { mode, seen, past: self.state.lock().past.clone() })
    }

    /// From now on the node hears nothing new.
    pub(super) fn cut_off(&self) {
        let past = self.shard.lock().clone();
        self.state.lock().past = Some(past);
    }

    fn receipt(&self, mode: Mode, revision: u64) -> Option<v1::Receipt> {
        Some(v1::Receipt::from(&self.receipt_of(ShardId(0), mode, revision)))
    }

    fn receipt_of(&self, shard: ShardId, mode: Mode, revision: u64) -> Receipt {
        let table_version = self.state.lock().table.as_ref().map(|table| table.version);
        Receipt {
            mode,
            shard,
            epoch: Epoch(1),
            node: self.id,
            replica: ReplicaId(u64::from(self.id.0)),
            role: match mode {
                Mode::Write | Mode::Linearizable => Role::Leader,
                Mode::Session | Mode::Bounded | Mode::Any => Role::Follower,
            },
            served_by: if mode == Mode::Write { ServedBy::Log } else { ServedBy::Local },
            term: self.state.lock().term,
            revision: Revision(revision),
            staleness_bound_us: None,
            shard_time_ms: 0,
            table_version: table_version.unwrap_or_default(),
        }
    }

    /// A mutation. `request` tells it from others under the same name.
    async fn mutate(
        &self,
        header: Option<v1::RequestHeader>,
        request: String,
        change: impl FnOnce(&mut Shard) -> Judged + Send,
    ) -> Result<Judged, Status> {
        let op = header.as_ref().and_then(|header| header.op);
        let judged = self.serve(header, move |shard| shard.once(op, request, change)).await?;
        match judged {
            Judged::Failed { current } => {
                let current = current.map(Revision);
                Err(status_of(&Said::refused(ErrorKind::PreconditionFailed { current })))
            }
            judged => Ok(judged),
        }
    }

    async fn write(
        &self,
        header: Option<v1::RequestHeader>,
        request: String,
        change: impl FnOnce(&mut Shard) -> Judged + Send,
    ) -> Answer<v1::WriteReply> {
        match self.mutate(header, request, change).await? {
            Judged::Written { version, revision } => {
                let receipt = self.receipt(Mode::Write, revision);
                Ok(Response::new(v1::WriteReply { receipt, version }))
            }
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }
}

#[tonic::async_trait]
impl Kv for Node {
    type PipelineStream = Replies;

    async fn pipeline(&self, request: Request<Streaming<v1::PipelineRequest>>) -> Answer<Replies> {
        let pipes = self.state.lock().pipes;
        match pipes {
            Pipes::Unknown => Err(Status::unimplemented("an older node")),
            Pipes::Served => Ok(Response::new(serve(self.clone(), request.into_inner(), true))),
            Pipes::Mute => Ok(Response::new(serve(self.clone(), request.into_inner(), false))),
        }
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Answer<v1::WriteReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let change = vec![(request.key.clone(), Some(request.value.clone()))];
        self.write(header, format!("{request:?}"), move |shard| shard.change(change)).await
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetReply> {
        let v1::GetRequest { header, key } = request.into_inner();
        let view = self.view(header.as_ref()).map_err(|error| status_of(&error))?;
        let mode = view.mode;
        let damage = {
            let state = self.state.lock();
            u32::from(matches!(state.script.front(), Some(Play::Damage)))
        };
        let seen = self.serve(header, move |shard| {
            let shown = view.of(shard)?;
            Ok((shown.get(&key), shown.revision))
        });
        let (held, revision) = seen.await?;
        let found = held.is_some();
        let (value, version) = held.unwrap_or_default();
        Ok(Response::new(v1::GetReply {
            receipt: self.receipt(mode, revision),
            found,
            value_crc32: crc32fast::hash(&value) ^ damage,
            value,
            version,
            deadline_ms: 0,
        }))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Answer<v1::WriteReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        let v1::DeleteRequest { key, expected_version, .. } = request;
        self.write(header, text, move |shard| {
            let current = shard.version(&key);
            let holds = expected_version.is_none() || expected_version == current;
            shard.change_if(holds, current, vec![(key, None)])
        })
        .await
    }

    async fn cas(&self, request: Request<v1::CasRequest>) -> Answer<v1::WriteReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        let v1::CasRequest { key, value, expected_version, .. } = request;
        self.write(header, text, move |shard| {
            let current = shard.version(&key);
            shard.change_if(expected_version == current, current, vec![(key, Some(value))])
        })
        .await
    }

    async fn incr(&self, request: Request<v1::IncrRequest>) -> Answer<v1::IncrReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        match self.mutate(header, text, move |shard| shard.count(request)).await? {
            Judged::Counted { result, value, version, revision } => {
                let receipt = self.receipt(Mode::Write, revision);
                let result = result.into();
                Ok(Response::new(v1::IncrReply { receipt, result, value, version }))
            }
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }

    async fn multi_get(&self, request: Request<v1::MultiGetRequest>) -> Answer<v1::MultiGetReply> {
        let v1::MultiGetRequest { header, keys, .. } = request.into_inner();
        let view = self.view(header.as_ref()).map_err(|error| status_of(&error))?;
        let mode = view.mode;
        let (table, refused, room) = {
            let state = self.state.lock();
            let table = state.table.clone().unwrap_or_default();
            (table, state.refused.clone(), state.room.unwrap_or(usize::MAX))
        };
        let asked = keys.clone();
        let seen = self.serve(header, move |shard| {
            let shown = view.of(shard)?;
            let held: Vec<_> = asked.iter().map(|key| shown.get(key)).collect();
            Ok((held, shown.revision))
        });
        let (held, revision) = seen.await?;
        let mut answer = Items::default();
        for (number, (key, held)) in keys.iter().zip(held).enumerate() {
            let home = table.shard_of(token_of(key)).map_or(ShardId(0), |route| route.id);
            if number >= room {
                answer.items.push(Item::LeftOut);
                continue;
            }
            if let Some(error) = refused.get(&home) {
                answer.items.push(Item::Failed { error: answer.errors.len() });
                answer.errors.push(error.clone());
                continue;
            }
            let known = answer.receipts.iter().position(|receipt| receipt.shard == home);
            let receipt = known.unwrap_or(answer.receipts.len());
            if known.is_none() {
                answer.receipts.push(self.receipt_of(home, mode, revision));
            }
            answer.items.push(match held {
                Some((value, version)) => Item::Found {
                    receipt,
                    version: Revision(version),
                    crc: crc32fast::hash(&value),
                    value,
                    deadline_ms: 0,
                },
                None => Item::Absent { receipt },
            });
        }
        Ok(Response::new(answer.into()))
    }

    async fn batch(&self, request: Request<v1::BatchRequest>) -> Answer<v1::BatchReply> {
        let mut request = request.into_inner();
        let header = request.header.take();
        let text = format!("{request:?}");
        let put = i32::from(v1::BatchKind::Put);
        let puts: Vec<bool> = request.kinds.iter().map(|kind| *kind == put).collect();
        match self.mutate(header, text, move |shard| shard.batch(request)).await? {
            Judged::Written { version, revision } => {
                let receipt = self.receipt(Mode::Write, revision);
                let versions = puts.into_iter().map(|put| if put { version } else { 0 }).collect();
                Ok(Response::new(v1::BatchReply { receipt, versions }))
            }
            other => Err(Status::internal(format!("{other:?}"))),
        }
    }

    async fn open_writer(&self, _: Request<v1::OpenWriterRequest>) -> Answer<v1::OpenWriterReply> {
        let writer = self.serve_aside(|shard| Ok(shard.open_writer())).await?;
        let receipt = self.receipt(Mode::Write, writer);
        Ok(Response::new(v1::OpenWriterReply { receipt, writer }))
    }

    async fn close_writer(
        &self,
        request: Request<v1::CloseWriterRequest>,
    ) -> Answer<v1::CloseWriterReply> {
        let writer = request.into_inner().writer;
        let closed = self.serve_aside(move |shard| {
            shard.writers.remove(&writer);
            Ok(shard.revision)
        });
        let receipt = self.receipt(Mode::Write, closed.await?);
        Ok(Response::new(v1::CloseWriterReply { receipt }))
    }

    async fn op_status(&self, request: Request<v1::OpStatusRequest>) -> Answer<v1::OpStatusReply> {
        let v1::OpStatusRequest { writer, seq, .. } = request.into_inner();
        let asked = self.serve_aside(move |shard| Ok((shard.status(writer, seq), shard.revision)));
        let ((state, version, revision, value), now) = asked.await?;
        let receipt = self.receipt(Mode::Write, now);
        let state = state.into();
        Ok(Response::new(v1::OpStatusReply { receipt, state, version, revision, value }))
    }
}

#[tonic::async_trait]
impl Routes for Node {
    async fn get(&self, request: Request<v1::GetRoutesRequest>) -> Answer<v1::RoutingTable> {
        self.wait_while_still().await;
        if request.metadata().contains_key(annulus_proto::metadata::PROBE) {
            let cluster_id = annulus_proto::convert::cluster_bytes(CLUSTER);
            return Ok(Response::new(v1::RoutingTable { cluster_id, ..Default::default() }));
        }
        let mut state = self.state.lock();
        state.table_asked += 1;
        match &state.table {
            Some(table) => Ok(Response::new(v1::RoutingTable::from(table))),
            None => {
                let reason = "no cluster yet".to_owned();
                Err(status_of(&Said::not_ready(reason)))
            }
        }
    }
}
