//! Serves unary RPCs, and forwards them to the right node if the caller has no routing table.

use std::sync::OnceLock;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::calls::KvRequest;
use annulus_proto::convert::multi::{Item, Items};
use annulus_proto::convert::{
    Header, TraceContext, allow_retry, range_of, standard_status_of, standard_status_with,
    status_of,
};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::WriteStages;
use annulus_types::{Consistency, Error, ErrorKind, Token};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::access::Restricted;
use super::admit::{self, Context};
use super::audit::describe_range;
use super::budget::{Charge, ReplyBudget, Unsent};
use super::explain;
use super::metrics::Timer;
use super::multi::{reply_within, value_room};
use super::overload::Weight;
use super::trace::TraceParent;
use super::{KvService, budget_of, caller_of};
use crate::deadline::deadline_of;
use crate::forwarding::{Forward, should_forward};
use crate::operation::multi_get;
use crate::request_ids::across_attempts;
use crate::serving::Serving;

/// The extension of a request whose error must describe only this attempt, even if it has a request id.
#[derive(Clone, Copy, Debug)]
pub struct SingleAttempt;

/// The state of one unary RPC.
struct Rpc {
    timer: Timer,
    /// Set once this node has applied the call as a write.
    stages: OnceLock<WriteStages>,
    trace: TraceParent,
    /// The trace context in the RPC's metadata, if it is valid.
    parent: Option<TraceContext>,
    sender: Caller,
    deadline: Instant,
    budget: ReplyBudget,
    /// Whether the caller has a routing table. If not, the node forwards for it and uses standard gRPC error details.
    has_routes: bool,
    /// The token by which a failed call was routed, for its error message.
    failed_token: Option<Token>,
}

impl Rpc {
    /// Makes the work that other nodes do for `request` a child of this node's span. If this node exports no traces, it
    /// passes the caller's context on.
    fn continue_trace(&self, request: &mut impl KvRequest) {
        let own = self.trace.start_early(&self.timer);
        if let Some(parent) = own.or(self.timer.parent).or(self.parent) {
            request.ensure_header().traceparent = parent.to_string();
        }
    }

    fn timer(&self) -> Timer {
        let mut timer = self.timer;
        timer.stages = self.stages.get().copied().unwrap_or_default();
        timer
    }
}

impl KvService {
    pub(super) async fn serve_call(
        &self,
        request: Request<Call>,
    ) -> Result<Response<Answer>, Status> {
        let is_single_attempt = request.extensions().get::<SingleAttempt>().is_some();
        let (mut rpc, mut call) = self.start(request);
        if let Some(serving) = self.serving.peek() {
            serving.place_lease(&mut call);
        }
        let charge = rpc.budget.select(matches!(call, Call::TxnGet(_))).charge();
        let _open = rpc.budget.calls.add();
        let attempt = || async {
            let mut context = Context::new(call.header(), &rpc.sender, rpc.deadline)?;
            context.weight = Weight::of_connection(rpc.budget.calls.get());
            match (
                self.serve_locally(&rpc, &context, call.clone(), &charge).await,
                self.serving.peek(),
            ) {
                (Err(error), Some(serving)) if !rpc.has_routes && should_forward(&error) => {
                    let mut call = call.clone();
                    rpc.continue_trace(&mut call);
                    let result =
                        forward(serving, &context, call, context.remaining(), &charge).await;
                    self.observer.forwarded(&rpc.timer, result.as_ref().err());
                    let mut answer = result?;
                    explain::forwarded(answer.receipt_mut(), &rpc.timer, serving.node);
                    Ok(answer)
                }
                (Ok(mut answer), Some(serving)) if rpc.timer.explains => {
                    explain::executed(answer.receipt_mut(), &rpc.timer(), serving.node);
                    Ok(answer)
                }
                (local, _) => local,
            }
        };
        // Only the result of a read counts against the memory budget, so a mutation is never rerun for lack of memory.
        let mut result = charge.run(rpc.deadline, attempt).await.flatten();
        // A proxy may have sent earlier attempts without telling the caller.
        let has_request_id = op_of(&call).is_some_and(|op| op.request_id().is_some());
        if !rpc.has_routes && !is_single_attempt && has_request_id {
            result = result.map_err(across_attempts);
        }
        rpc.failed_token = result.is_err().then(|| call.token());
        let response = self.finish(&rpc, result, charge);
        if has_request_id { response.map_err(allow_retry) } else { response }
    }

    pub(super) async fn serve_multi_get(
        &self,
        request: Request<v1::MultiGetRequest>,
    ) -> Result<Response<v1::MultiGetReply>, Status> {
        let (rpc, request) = self.start(request);
        let charge = rpc.budget.charge();
        let attempt = || async {
            let context = Context::new(request.header(), &rpc.sender, rpc.deadline)?;
            admit::check(&context, op_of(&request).as_ref(), &request)?;
            multi_get::validate(&request)?;
            self.observer
                .record(self.observer.sample(&request, rpc.timer.started), &context.header);
            let serving = self.serving.get(&context.header)?;
            if rpc.has_routes {
                let mut items = self.read_many(serving, &context, &request, &charge).await;
                if let Some(error) = items.errors.iter_mut().find(|error| is_stale_route(error)) {
                    *error = serving.stale_route_with_table();
                }
                return Ok(items);
            }
            // Use only half the time locally, so that a group without a quorum leaves time to forward other keys.
            let deadline = context.deadline - context.remaining() / 2;
            let local = context.until(deadline);
            let items = self.read_many(serving, &local, &request, &charge).await;
            let trace = |request: &mut v1::MultiGetRequest| rpc.continue_trace(request);
            Ok(forward_missing(serving, &context, &request, items, &charge, trace).await)
        };
        let result = charge.run(rpc.deadline, attempt).await.flatten();
        let table = self.serving.peek().and_then(|serving| serving.tables.current());
        let mut reply = result.map(|items| reply_within(items, &request, table.as_deref()));
        if let (Ok(reply), Some(serving)) = (&mut reply, self.serving.peek()) {
            explain::executed(reply.receipts.first_mut(), &rpc.timer, serving.node);
        }
        self.finish(&rpc, reply, charge)
    }

    /// Serves a read across all shards, which `run` executes through the node's own client.
    pub(super) async fn serve_range<R: Restricted + Clone, T: prost::Message>(
        &self,
        request: Request<R>,
        run: impl Fn(&dyn Forward, R, Duration) -> BoxFuture<'_, Result<T, Error>>,
        receipts: fn(&mut T) -> &mut Vec<v1::Receipt>,
    ) -> Result<Response<T>, Status> {
        let (rpc, request) = self.start(request);
        let charge = rpc.budget.charge();
        let attempt = || async {
            let context = Context::new(request.header(), &rpc.sender, rpc.deadline)?;
            admit::check(&context, op_of(&request).as_ref(), &request)?;
            let serving = self.serving.get(&context.header)?;
            let mut request = request.clone();
            if context.header.snapshot.is_some() {
                // The snapshot's nodes check who owns it.
                request.ensure_header().on_behalf_of = context.caller.forwarded_as();
            }
            rpc.continue_trace(&mut request);
            let mut reply = run(&*serving.forward, request, context.remaining()).await?;
            explain::executed(receipts(&mut reply).first_mut(), &rpc.timer, serving.node);
            charge.add(reply.encoded_len()).map(|()| reply)
        };
        let result = charge.run(rpc.deadline, attempt).await.flatten();
        self.finish(&rpc, result, charge)
    }

    /// Unlike [`Self::serve_range`], this never runs the call again for lack of memory.
    pub(super) async fn serve_delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeReply>, Status> {
        let (rpc, mut request) = self.start(request);
        let attempt = async {
            let context = Context::new(request.header(), &rpc.sender, rpc.deadline)?;
            if admit::check(&context, op_of(&request).as_ref(), &request)?.is_some() {
                let message = "is not allowed on DeleteRange; set `as_of` to make retries safe";
                return Err(Error::bad_request("op", message));
            }
            if context.header.fence.is_some() {
                let message = "is not allowed on DeleteRange, which is not atomic; use a batch";
                return Err(Error::bad_request("fence", message));
            }
            let serving = self.serving.get(&context.header)?;
            let keys = describe_range(&range_of(request.range.clone())?);
            let action = context.caller.data_action(request.spec().name, keys);
            rpc.continue_trace(&mut request);
            let result = serving.forward.delete_range(request, context.remaining()).await;
            action.end(result.as_ref().err());
            result
        };
        let result = attempt.await;
        self.finish(&rpc, result, rpc.budget.charge())
    }

    pub(super) async fn serve_close_snapshot(
        &self,
        request: Request<v1::CloseSnapshotRequest>,
    ) -> Result<Response<v1::CloseSnapshotReply>, Status> {
        let (rpc, request) = self.start(request);
        let attempt = async {
            let context = Context::new(request.header(), &rpc.sender, rpc.deadline)?;
            admit::check(&context, op_of(&request).as_ref(), &request)?;
            self.close_snapshot_everywhere(&context, &request.snapshot).await
        };
        let result = attempt.await.map(|()| v1::CloseSnapshotReply {});
        self.finish(&rpc, result, rpc.budget.charge())
    }

    async fn serve_locally(
        &self,
        rpc: &Rpc,
        context: &Context,
        call: Call,
        charge: &Charge<'_>,
    ) -> Result<Answer, Error> {
        let serving = self.serving.get(&context.header)?;
        if let Some(gate) = serving.overload_gate() {
            gate.check(&call, context.weight, context.remaining(), |_| 0)?;
        }
        let sample = self.observer.sample(&call, rpc.timer.started);
        let op = op_of(&call);
        if !rpc.has_routes && is_for_another_leader(serving, &context.header, &call) {
            admit::check_for_forwarding(context, serving.cluster(), op.as_ref(), call)?;
            self.observer.record(sample, &context.header);
            return Err(Error::refused(ErrorKind::NotLeader { leader: None }));
        }
        let admitted =
            admit::admit(context, serving.cluster(), &serving.quotas, op.as_ref(), call)?;
        self.observer.record(sample, &context.header);
        self.execute(serving, context, admitted, charge, &rpc.stages).await
    }

    fn start<R: KvRequest>(&self, request: Request<R>) -> (Rpc, R) {
        let (now, budget, sender) = (Instant::now(), budget_of(&request), caller_of(&request));
        let deadline = admit::deadline_for(now, deadline_of(request.metadata()));
        let (trace, stages) = (TraceParent::of(request.metadata()), OnceLock::new());
        let parent = request.metadata().get("traceparent");
        let parent = parent.and_then(|text| text.to_str().ok()?.parse().ok());
        let request = request.into_inner();
        let timer = self.observer.start(request.spec(), request.header(), now);
        let has_routes = request.header().is_some_and(|header| header.table_version != 0);
        let rpc = Rpc {
            timer,
            stages,
            trace,
            parent,
            sender,
            deadline,
            budget,
            has_routes,
            failed_token: None,
        };
        (rpc, request)
    }

    /// Builds the response, which counts against the reply memory budget until it is sent.
    fn finish<T>(
        &self,
        rpc: &Rpc,
        result: Result<T, Error>,
        charge: Charge<'_>,
    ) -> Result<Response<T>, Status> {
        self.observer.finish(&rpc.timer(), result.as_ref().err(), &rpc.trace, Instant::now());
        let status = |error: Error| match self.serving.peek() {
            Some(serving) if !rpc.has_routes => {
                standard_status_with(&error, serving.describe_error(&error, rpc.failed_token))
            }
            None if !rpc.has_routes => standard_status_of(&error),
            Some(serving) if is_stale_route(&error) => status_of(&serving.stale_route_with_table()),
            _ => status_of(&error),
        };
        let mut response = Response::new(result.map_err(status)?);
        if let Some(reservation) = charge.finish() {
            response.extensions_mut().get_or_insert_default::<Unsent>().push(reservation);
        }
        Ok(response)
    }
}

/// Recognizes the common calls that only another node can execute. This is a shortcut: any other such call is rejected
/// by its group, after it has been encoded or its read has been set up.
fn is_for_another_leader(serving: &Serving, header: &Header, call: &Call) -> bool {
    let needs_leader = match call {
        Call::Get(_) => header.consistency == Consistency::Linearizable && !header.strict,
        Call::Put(_) | Call::Delete(_) | Call::Cas(_) | Call::Incr(_) => header.fence.is_none(),
        _ => false,
    };
    needs_leader && serving.find(call.token()).is_none_or(|(_, group)| !group.is_leader())
}

/// Forwards a call for its caller, and counts any value that it returns against the reply memory budget.
async fn forward(
    serving: &Serving,
    context: &Context,
    mut call: Call,
    limit: Duration,
    charge: &Charge<'_>,
) -> Result<Answer, Error> {
    charge.add(0)?;
    let header = call.header_mut().get_or_insert_default();
    (header.on_behalf_of, header.node_writer) = (context.caller.forwarded_as(), false);
    let answer = serving.forward.forward(call, limit).await?;
    match &answer {
        Answer::Found(found) => charge.add(found.value.len())?,
        Answer::Scanned(read) => charge.add(read.size())?,
        Answer::LeasesListed(page) => charge.add(prost::Message::encoded_len(page))?,
        Answer::TxnRead(read) => charge.add(prost::Message::encoded_len(read))?,
        Answer::KeyLease(found) => charge.add(found.value.len())?,
        _ => {}
    }
    Ok(answer)
}

/// Forwards the keys of a multi-get that this node could not read, unless the reply is already full. A shard fails for
/// all of its keys, so they are forwarded together and read from one state.
async fn forward_missing(
    serving: &Serving,
    context: &Context,
    request: &v1::MultiGetRequest,
    local: Items,
    charge: &Charge<'_>,
    continue_trace: impl FnOnce(&mut v1::MultiGetRequest),
) -> Items {
    let (mut items, mut missing) = (Items::left_out(local.items.len()), Vec::new());
    for (position, item) in local.items.iter().enumerate() {
        match item {
            Item::Failed { error } if should_forward(&local.errors[*error]) => {
                missing.push(position)
            }
            _ => items.copy(position, &local, position),
        }
    }
    let room = value_room(request).saturating_sub(local.value_bytes());
    let is_cut = local.items.contains(&Item::LeftOut) && local.items.iter().any(Item::is_read);
    if missing.is_empty() || room == 0 || is_cut || charge.add(0).is_err() {
        return items;
    }
    let mut header = request.header.clone().unwrap_or_default();
    (header.on_behalf_of, header.node_writer) = (context.caller.forwarded_as(), false);
    let keys = missing.iter().map(|position| request.keys[*position].clone()).collect();
    let mut request =
        v1::MultiGetRequest { header: Some(header), keys, max_reply_bytes: room as u32 };
    continue_trace(&mut request);
    let count = |bytes| charge.add(bytes);
    let remote = serving.forward.multi_get(request, context.remaining(), &count).await;
    for (index, position) in missing.into_iter().enumerate() {
        match &remote {
            Ok(remote) => items.copy(position, remote, index),
            Err(error) => items.fail(position, error),
        }
    }
    items
}

fn is_stale_route(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::StaleRoute { .. })
}

fn op_of(request: &impl KvRequest) -> Option<v1::OpId> {
    request.header()?.op
}
