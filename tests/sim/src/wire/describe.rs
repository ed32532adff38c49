//! Renders captured messages as text. Omits periodic traffic: pings, polls, and Raft and node heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use annulus_peers::frames::Assembler;
use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::envelope::Body;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_proto::v1::snapshot_part::Part;
use annulus_raft::entry::Decoded;
use bytes::Bytes;
use prost::Message as _;

use super::Message;

/// The sender or receiver of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    /// A node or a client.
    Host(IpAddr),
    /// The manager, as the sender of commands.
    Manager,
}

#[derive(Clone, Debug)]
pub(crate) struct Described {
    pub(crate) at_us: u64,
    pub(crate) from: Party,
    pub(crate) to: Party,
    /// The group that the message concerns. `None` for client calls.
    pub(crate) group: Option<u64>,
    pub(crate) what: String,
}

/// Shortens an id to its lower 32 bits, which are unique within a run.
pub(crate) fn short(id: u64) -> u64 {
    id & u64::from(u32::MAX)
}

pub(super) fn describe_all(messages: &[Message]) -> Vec<Described> {
    let mut describer = Describer::default();
    let mut described = Vec::new();
    for message in messages {
        let at_us = message.at_us;
        let (mut from, mut to) = (Party::Host(message.from), Party::Host(message.to));
        if message.path == "/annulus.v1.Peer/Command" {
            *(if message.is_request { &mut from } else { &mut to }) = Party::Manager;
        }
        let describe = |(group, what)| Described { at_us, from, to, group, what };
        described.extend(describer.describe(message).into_iter().map(describe));
    }
    described
}

/// The context from earlier messages that is needed to describe later ones.
#[derive(Default)]
struct Describer {
    /// Reassembles chunked messages, separately for each direction of each link between nodes.
    assemblers: BTreeMap<((usize, u32), bool), Assembler>,
    /// The group that each command or snapshot call concerns.
    call_groups: BTreeMap<(usize, u32), u64>,
    /// Identifies heartbeats and appends without log entries, so that their replies can be omitted.
    notices: BTreeSet<((usize, u32), u64)>,
}

impl Describer {
    /// Describes each item in a message, together with the group that it concerns.
    fn describe(&mut self, message: &Message) -> Vec<(Option<u64>, String)> {
        let Message { call, path, is_request, bytes, .. } = message;
        let bytes = Bytes::from(bytes.clone());
        match (path.as_str(), is_request) {
            ("/annulus.v1.Kv/Pipeline", true) => {
                let sections = v1::PipelineRequest::decode(bytes).unwrap_or_default().sections;
                let calls = sections.into_iter().flat_map(|section| section.calls);
                calls.filter_map(|call| Some((None, describe_call(&call.call?)))).collect()
            }
            ("/annulus.v1.Kv/Pipeline", false) => {
                let answers = v1::PipelineReply::decode(bytes).unwrap_or_default().answers;
                let answers = answers.into_iter().filter_map(|answer| answer.answer);
                answers.map(|answer| (None, describe_answer(&answer))).collect()
            }
            (super::PLAIN_LINK, _) => {
                let pieces = v1::Frame::decode(bytes).unwrap_or_default().pieces;
                let assembler = self.assemblers.entry((*call, *is_request)).or_default();
                let envelopes: Vec<v1::Envelope> =
                    pieces.into_iter().filter_map(|it| assembler.push(it).ok()?).collect();
                envelopes.iter().filter_map(|it| self.envelope(*call, it)).collect()
            }
            ("/annulus.v1.Peer/Command", true) => {
                let request = v1::CommandRequest::decode(bytes).unwrap_or_default();
                self.call_groups.insert(*call, request.group);
                let command = request.command.as_ref().map(describe_command);
                command.map(|what| (Some(request.group), what)).into_iter().collect()
            }
            ("/annulus.v1.Peer/Command", false) => {
                let what = match v1::CommandReply::decode(bytes).unwrap_or_default() {
                    v1::CommandReply { under_way: true, .. } => "already in progress",
                    v1::CommandReply { equal: true, .. } => "done, digests match",
                    _ => "done",
                };
                vec![(self.call_groups.get(call).copied(), what.to_owned())]
            }
            ("/annulus.v1.Peer/SendSnapshot", true) => {
                let what = match v1::SnapshotPart::decode(bytes).unwrap_or_default().part {
                    Some(Part::Header(header)) => {
                        self.call_groups.insert(*call, header.group);
                        let what = if header.probe {
                            "probe: is there room for a snapshot?"
                        } else {
                            "snapshot header"
                        };
                        what.to_owned()
                    }
                    Some(Part::Data(data)) => format!("snapshot data, file {}", data.file),
                    None => return Vec::new(),
                };
                vec![(self.call_groups.get(call).copied(), what)]
            }
            ("/annulus.v1.Peer/SendSnapshot", false) => {
                let reply = v1::SnapshotReply::decode(bytes).unwrap_or_default();
                let what =
                    if reply.vote.is_some() { "snapshot installed" } else { "probe accepted" };
                vec![(self.call_groups.get(call).copied(), what.to_owned())]
            }
            _ => Vec::new(),
        }
    }

    /// Describes a message between nodes. Returns `None` if it is omitted from the trace.
    fn envelope(
        &mut self,
        link: (usize, u32),
        envelope: &v1::Envelope,
    ) -> Option<(Option<u64>, String)> {
        let call = (link, envelope.call);
        let body = envelope.body.as_ref()?;
        match body {
            Body::Append(append) if append.entries.is_empty() || append.stream == 0 => {
                self.notices.insert(call);
            }
            Body::AppendReply(_) if self.notices.remove(&call) => return None,
            _ => {}
        }
        Some((Some(envelope.group), describe_body(body)?))
    }
}

fn describe_call(call: &Call) -> String {
    let key = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    match call {
        Call::Put(put) => format!("put {}", key(&put.key)),
        Call::Get(get) => format!("get {}", key(&get.key)),
        Call::OpenWriter(_) => "open writer".to_owned(),
        _ => "other call".to_owned(),
    }
}

fn describe_answer(answer: &Answer) -> String {
    match answer {
        Answer::Written(written) => format!("written, version {}", written.version),
        Answer::WriterOpened(opened) => format!("writer {} opened", opened.writer),
        Answer::Error(_) => "error".to_owned(),
        _ => "other reply".to_owned(),
    }
}

fn describe_command(command: &Command) -> String {
    let replica = |seat: Option<v1::Seat>| seat.map_or(0, |seat| short(seat.replica));
    match command {
        Command::Create(create) => format!("create empty replica {}", short(create.replica)),
        Command::Seed(seed) => format!("seed replica {} with a snapshot", replica(seed.to)),
        Command::Verify(verify) => format!("verify replica {}", replica(verify.seat)),
        Command::Transfer(transfer) => format!("transfer leadership to node {}", transfer.to),
        Command::Retire(retire) => format!("destroy replica {}", short(retire.replica)),
        Command::Cancel(cancel) => format!("cancel replica {}", short(cancel.replica)),
        Command::Split(split) => format!("split off group {}", short(split.child)),
        Command::Merge(merge) => format!("merge into group {}", short(merge.child)),
        Command::Freeze(freeze) => format!("freeze replica {}", short(freeze.replica)),
        Command::Rebuild(rebuild) => format!("rebuild as replica {}", short(rebuild.replica)),
        Command::Discard(discard) => format!("discard replica {}", short(discard.replica)),
        Command::Change(change) => {
            let parts = [
                ("add learner", change.add_learner),
                ("promote", change.promote),
                ("remove", change.remove),
            ];
            let parts = parts.into_iter().filter(|(_, seat)| seat.is_some());
            let parts: Vec<String> =
                parts.map(|(what, seat)| format!("{what} replica {}", replica(seat))).collect();
            parts.join(", ")
        }
    }
}

/// Returns `None` for messages that are omitted from the trace.
fn describe_body(body: &Body) -> Option<String> {
    use v1::append_reply::Result as Appended;
    Some(match body {
        Body::Append(append) => {
            let commit = append.commit.map_or(0, |id| id.index);
            if append.stream == 0 {
                return None;
            }
            if append.entries.is_empty() {
                return Some(format!("commit index {commit}"));
            }
            let entries: Vec<String> = append.entries.iter().map(describe_entry).collect();
            format!("append {}; commit index {commit}", entries.join(", "))
        }
        Body::AppendReply(v1::AppendReply { result: Some(result) }) => match result {
            Appended::Ok(_) => "ack (durable)".to_owned(),
            Appended::Partial(id) => format!("ack (durable up to entry {})", id.index),
            Appended::Conflict(_) => "conflict: previous entry is missing".to_owned(),
            Appended::HigherVote(vote) => format!("rejected: higher term {}", vote.term),
            Appended::Failed(reason) => format!("failed: {reason}"),
        },
        Body::Vote(vote) => {
            let term = vote.vote.map_or(0, |vote| vote.term);
            let how = if vote.pre { "pre-vote" } else { "vote" };
            format!("request {how} for term {term}")
        }
        Body::VoteReply(reply) => {
            if reply.granted { "vote granted" } else { "vote denied" }.to_owned()
        }
        Body::Transfer(_) => "take over leadership".to_owned(),
        Body::TransferReply(reply) => {
            if reply.accepted { "accepted" } else { "rejected" }.to_owned()
        }
        Body::Membership(_) => "get membership".to_owned(),
        Body::MembershipReply(reply) => {
            if reply.seats.is_empty() {
                return Some("no membership yet".to_owned());
            }
            let nodes: Vec<String> = reply.seats.iter().map(|seat| seat.node.to_string()).collect();
            format!("members are nodes {}, as of entry {}", nodes.join(", "), reply.index)
        }
        Body::Digest(digest) => {
            format!("get digest at entry {}", digest.entry.map_or(0, |id| id.index))
        }
        Body::DigestReply(v1::DigestReply { result: Some(result), .. }) => match result {
            v1::digest_reply::Result::Digest(_) => "digest".to_owned(),
            v1::digest_reply::Result::Pending(_) => "digest pending, retry".to_owned(),
            v1::digest_reply::Result::Missed(_) => "no digest for that entry".to_owned(),
            v1::digest_reply::Result::Unreadable(reason) => format!("data is unreadable: {reason}"),
        },
        _ => return None,
    })
}

fn describe_entry(entry: &v1::LogEntry) -> String {
    let index = entry.id.map_or(0, |id| id.index);
    let what = match entry.payload.split_first() {
        Some((0, _)) => "new leader's no-op".to_owned(),
        Some((1, command)) => match Decoded::read(Bytes::copy_from_slice(command)) {
            Ok(Decoded::Operations(body)) => format!("operations: {}", body.operations.len()),
            Ok(Decoded::Digest(_)) => "compute digest".to_owned(),
            Ok(Decoded::Upgrade(_)) => "state machine version upgrade".to_owned(),
            Ok(Decoded::Split(_)) => "split".to_owned(),
            Ok(Decoded::Seal(_)) => "seal".to_owned(),
            Err(error) => error.to_string(),
        },
        Some((2, [configs, ..])) if *configs > 1 => "joint membership".to_owned(),
        _ => "membership".to_owned(),
    };
    format!("entry {index} ({what})")
}
