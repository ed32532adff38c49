//! Messages in words, for people who read what a cluster does. Keepalives of links and leases are left out: pings,
//! polls, heartbeats and the reports of nodes to the manager.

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

/// Who speaks or is spoken to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    /// A node, or a client.
    Host(IpAddr),
    /// The manager, which orders.
    Manager,
}

/// A message in words.
#[derive(Clone, Debug)]
pub(crate) struct Said {
    pub(crate) at_us: u64,
    pub(crate) from: Party,
    pub(crate) to: Party,
    /// The group that it is about; `None`: the calls of clients.
    pub(crate) group: Option<u64>,
    pub(crate) what: String,
}

/// Ids are long; within one run their last part tells them apart.
pub(crate) fn short(id: u64) -> u64 {
    id & u64::from(u32::MAX)
}

/// What was said, in order.
pub(super) fn say(messages: &[Message]) -> Vec<Said> {
    let mut teller = Teller::default();
    let mut said = Vec::new();
    for message in messages {
        let at_us = message.at_us;
        let (mut from, mut to) = (Party::Host(message.from), Party::Host(message.to));
        if message.path == "/annulus.v1.Peer/Command" {
            *(if message.is_request { &mut from } else { &mut to }) = Party::Manager;
        }
        let tell = |(group, what)| Said { at_us, from, to, group, what };
        said.extend(teller.tell(message).into_iter().map(tell));
    }
    said
}

/// What is needed of earlier messages to understand one.
#[derive(Default)]
struct Teller {
    /// Of both ways of a link.
    assemblers: BTreeMap<((usize, u32), bool), Assembler>,
    /// The groups that commands and snapshots are about.
    about: BTreeMap<(usize, u32), u64>,
    /// Requests on links that carried no entries: that they were heard is no news.
    notices: BTreeSet<((usize, u32), u64)>,
}

impl Teller {
    /// What a message says, with the group that it is about.
    fn tell(&mut self, message: &Message) -> Vec<(Option<u64>, String)> {
        let Message { call, path, is_request, bytes, .. } = message;
        let bytes = Bytes::from(bytes.clone());
        match (path.as_str(), is_request) {
            ("/annulus.v1.Kv/Pipeline", true) => {
                let sections = v1::PipelineRequest::decode(bytes).unwrap_or_default().sections;
                let calls = sections.into_iter().flat_map(|section| section.calls);
                calls.filter_map(|call| Some((None, call_in_words(&call.call?)))).collect()
            }
            ("/annulus.v1.Kv/Pipeline", false) => {
                let answers = v1::PipelineReply::decode(bytes).unwrap_or_default().answers;
                let answers = answers.into_iter().filter_map(|answer| answer.answer);
                answers.map(|answer| (None, answer_in_words(&answer))).collect()
            }
            ("/annulus.v1.Peer/Link", _) => {
                let pieces = v1::Frame::decode(bytes).unwrap_or_default().pieces;
                let assembler = self.assemblers.entry((*call, *is_request)).or_default();
                let envelopes: Vec<v1::Envelope> =
                    pieces.into_iter().filter_map(|it| assembler.take(it).ok()?).collect();
                envelopes.iter().filter_map(|it| self.envelope(*call, it)).collect()
            }
            ("/annulus.v1.Peer/Command", true) => {
                let request = v1::CommandRequest::decode(bytes).unwrap_or_default();
                self.about.insert(*call, request.group);
                let command = request.command.as_ref().map(command_in_words);
                command.map(|what| (Some(request.group), what)).into_iter().collect()
            }
            ("/annulus.v1.Peer/Command", false) => {
                let what = match v1::CommandReply::decode(bytes).unwrap_or_default() {
                    v1::CommandReply { under_way: true, .. } => "it is under way already",
                    v1::CommandReply { equal: true, .. } => "done: the digests are equal",
                    _ => "done",
                };
                vec![(self.about.get(call).copied(), what.to_owned())]
            }
            ("/annulus.v1.Peer/SendSnapshot", true) => {
                let what = match v1::SnapshotPart::decode(bytes).unwrap_or_default().part {
                    Some(Part::Header(header)) => {
                        self.about.insert(*call, header.group);
                        let what = if header.probe {
                            "is there room for the state?"
                        } else {
                            "the group's state, in files"
                        };
                        what.to_owned()
                    }
                    Some(Part::Data(data)) => format!("bytes of file {}", data.file),
                    None => return Vec::new(),
                };
                vec![(self.about.get(call).copied(), what)]
            }
            ("/annulus.v1.Peer/SendSnapshot", false) => {
                let reply = v1::SnapshotReply::decode(bytes).unwrap_or_default();
                let what =
                    if reply.vote.is_some() { "the state is installed" } else { "there is room" };
                vec![(self.about.get(call).copied(), what.to_owned())]
            }
            _ => Vec::new(),
        }
    }

    /// `None` for what is left out.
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
        Some((Some(envelope.group), body_in_words(body)?))
    }
}

fn call_in_words(call: &Call) -> String {
    let key = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    match call {
        Call::Put(put) => format!("put {}", key(&put.key)),
        Call::Get(get) => format!("get {}", key(&get.key)),
        Call::OpenWriter(_) => "open a writer".to_owned(),
        _ => "another call".to_owned(),
    }
}

fn answer_in_words(answer: &Answer) -> String {
    match answer {
        Answer::Written(written) => format!("written, version {}", written.version),
        Answer::WriterOpened(opened) => format!("writer {} is open", opened.writer),
        Answer::Error(_) => "an error".to_owned(),
        _ => "another answer".to_owned(),
    }
}

fn command_in_words(command: &Command) -> String {
    let replica = |seat: Option<v1::Seat>| seat.map_or(0, |seat| short(seat.replica));
    match command {
        Command::Create(create) => format!("create replica {}, empty", short(create.replica)),
        Command::Seed(seed) => format!("send the state to replica {}", replica(seed.to)),
        Command::Verify(verify) => format!("compare with replica {}", replica(verify.seat)),
        Command::Transfer(transfer) => format!("give the leadership to node {}", transfer.to),
        Command::Retire(retire) => format!("destroy replica {}", short(retire.replica)),
        Command::Cancel(cancel) => format!("undo replica {}", short(cancel.replica)),
        Command::Change(change) => {
            let parts = [
                ("add learner", change.add_learner),
                ("give a vote to", change.promote),
                ("remove", change.remove),
            ];
            let parts = parts.into_iter().filter(|(_, seat)| seat.is_some());
            let parts: Vec<String> =
                parts.map(|(what, seat)| format!("{what} replica {}", replica(seat))).collect();
            parts.join(", ")
        }
    }
}

/// `None` for what is left out.
fn body_in_words(body: &Body) -> Option<String> {
    use v1::append_reply::Result as Appended;
    Some(match body {
        Body::Append(append) => {
            let commit = append.commit.map_or(0, |id| id.index);
            if append.stream == 0 {
                return None;
            }
            if append.entries.is_empty() {
                return Some(format!("entry {commit} is committed"));
            }
            let entries: Vec<String> = append.entries.iter().map(entry_in_words).collect();
            format!("append {}; entry {commit} is committed", entries.join(", "))
        }
        Body::AppendReply(v1::AppendReply { result: Some(result) }) => match result {
            Appended::Ok(_) => "it is on disk".to_owned(),
            Appended::Partial(id) => format!("up to entry {} it is on disk", id.index),
            Appended::Conflict(_) => "the entry before it is missing here".to_owned(),
            Appended::HigherVote(vote) => format!("term {} has begun", vote.term),
            Appended::Failed(why) => format!("not taken: {why}"),
        },
        Body::Vote(vote) => {
            let term = vote.vote.map_or(0, |vote| vote.term);
            let how = if vote.pre { "would you vote" } else { "vote" };
            format!("{how} for me in term {term}?")
        }
        Body::VoteReply(reply) => if reply.granted { "yes" } else { "no" }.to_owned(),
        Body::Transfer(_) => "lead this group from now on".to_owned(),
        Body::TransferReply(reply) => {
            if reply.accepted { "I will" } else { "I will not" }.to_owned()
        }
        Body::Membership(_) => "what do you know of the group?".to_owned(),
        Body::MembershipReply(reply) => {
            if reply.seats.is_empty() {
                return Some("nothing".to_owned());
            }
            let seats: Vec<String> = reply.seats.iter().map(|seat| seat.node.to_string()).collect();
            format!("its members are nodes {}, since entry {}", seats.join(", "), reply.index)
        }
        Body::Digest(digest) => {
            format!("your digest at entry {}?", digest.entry.map_or(0, |id| id.index))
        }
        Body::DigestReply(v1::DigestReply { result: Some(result), .. }) => match result {
            v1::digest_reply::Result::Digest(_) => "here it is".to_owned(),
            v1::digest_reply::Result::Pending(_) => "not ready, ask again".to_owned(),
            v1::digest_reply::Result::Missed(_) => "I took none at that entry".to_owned(),
            v1::digest_reply::Result::Unreadable(why) => format!("my rows do not read: {why}"),
        },
        _ => return None,
    })
}

fn entry_in_words(entry: &v1::LogEntry) -> String {
    let index = entry.id.map_or(0, |id| id.index);
    let what = match entry.payload.split_first() {
        Some((0, _)) => "the leader's first".to_owned(),
        Some((1, command)) => match Decoded::read(Bytes::copy_from_slice(command)) {
            Ok(Decoded::Operations(body)) => format!("operations: {}", body.operations.len()),
            Ok(Decoded::Digest(_)) => "take a digest".to_owned(),
            Ok(Decoded::Raise(_)) => "a higher state machine version".to_owned(),
            Err(error) => error.to_string(),
        },
        Some((2, [configs, ..])) if *configs > 1 => {
            "a joint membership, of old and new voters".to_owned()
        }
        _ => "a membership".to_owned(),
    };
    format!("entry {index} ({what})")
}
