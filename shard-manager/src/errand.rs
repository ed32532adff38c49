//! The commands of the manager to nodes: which there are, how long they may take, and what came of one.
//! Their fields are in the wire's [`v1::CommandRequest`].

use std::fmt;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_types::{Error, ErrorKind};

/// The prefix of the error with which a node rejects a command that it is already executing. The first release has no
/// `under_way` field in the reply and uses this text instead.
///
/// The exact string is part of the peer protocol and must never change.
pub const UNDER_WAY: &str = "in progress";

/// Which command; see [`Errand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Act {
    /// [`v1::CreateReplica`].
    Create,
    /// [`v1::SeedReplica`].
    Seed,
    /// [`v1::ChangeMembership`].
    Change,
    /// [`v1::VerifyReplica`].
    Verify,
    /// [`v1::TransferLeadership`].
    Transfer,
    /// [`v1::RetireReplica`].
    Retire,
    /// [`v1::CancelReplica`].
    Cancel,
}

impl From<&Command> for Act {
    fn from(command: &Command) -> Self {
        match command {
            Command::Create(_) => Self::Create,
            Command::Seed(_) => Self::Seed,
            Command::Change(_) => Self::Change,
            Command::Verify(_) => Self::Verify,
            Command::Transfer(_) => Self::Transfer,
            Command::Retire(_) => Self::Retire,
            Command::Cancel(_) => Self::Cancel,
        }
    }
}

impl Act {
    /// How long a node may take. Both ends go by it: the manager waits so long, and a node that is told no
    /// deadline sets this one.
    #[must_use]
    pub fn limit(self) -> Duration {
        Duration::from_secs(match self {
            // The whole state of a group crosses the network.
            Self::Seed => 600,
            // It is read back from two engines.
            Self::Verify => 120,
            Self::Create | Self::Change | Self::Transfer | Self::Retire | Self::Cancel => 10,
        })
    }

    /// Whether it may take minutes.
    pub(crate) fn takes_long(self) -> bool {
        matches!(self, Self::Seed | Self::Verify)
    }
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Create => "create",
            Self::Seed => "seed",
            Self::Change => "change",
            Self::Verify => "verify",
            Self::Transfer => "transfer",
            Self::Retire => "retire",
            Self::Cancel => "cancel",
        })
    }
}

/// What tells one command from another, so that it is not sent twice at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Errand {
    /// The group.
    pub group: u64,
    /// Its generation.
    pub generation: u64,
    /// The node that is told.
    pub node: u32,
    /// What it is told.
    pub act: Act,
    /// The replica that it is about; the node, for a transfer.
    pub about: u64,
    /// The membership that it was decided on; 0 where that does not matter.
    pub index: u64,
}

/// A command for a node, without what only the driver knows: era and term.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tell {
    /// The node.
    pub node: u32,
    /// The life of its folder.
    pub incarnation: u64,
    /// The group.
    pub group: u64,
    /// Its generation.
    pub generation: u64,
    /// The command.
    pub command: Command,
}

impl Tell {
    /// What tells it from others.
    #[must_use]
    pub fn errand(&self) -> Errand {
        let replica = |seat: Option<v1::Seat>| seat.map_or(0, |seat| seat.replica);
        let (about, index) = match &self.command {
            Command::Create(create) => (create.replica, 0),
            Command::Seed(seed) => (replica(seed.to), 0),
            Command::Change(change) => {
                let about = change.add_learner.or(change.promote).or(change.remove);
                (replica(about), change.membership_index)
            }
            Command::Verify(verify) => (replica(verify.seat), 0),
            Command::Transfer(transfer) => (u64::from(transfer.to), 0),
            Command::Retire(retire) => (retire.replica, retire.membership_index),
            Command::Cancel(cancel) => (cancel.replica, 0),
        };
        let Self { node, group, generation, .. } = *self;
        Errand { group, generation, node, act: Act::from(&self.command), about, index }
    }
}

/// What a node says to a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// It is done, or was before.
    Done(v1::CommandReply),
    /// The node is at it already.
    UnderWay,
    /// It was refused or got lost.
    Failed,
}

impl From<&Result<v1::CommandReply, Error>> for Answer {
    fn from(result: &Result<v1::CommandReply, Error>) -> Self {
        match result {
            Ok(reply) if reply.under_way => Self::UnderWay,
            Ok(reply) => Self::Done(reply.clone()),
            // A node of the first release.
            Err(Error { kind: ErrorKind::NotReady { reason }, .. })
                if reason.starts_with(UNDER_WAY) =>
            {
                Self::UnderWay
            }
            Err(_) => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_every_release_can_say_that_they_are_at_it() {
        let told = v1::CommandReply { under_way: true, ..Default::default() };
        assert_eq!(Answer::from(&Ok(told)), Answer::UnderWay);
        let reason = "in progress: seed of group 7 is under way already";
        assert_eq!(Answer::from(&Err(Error::not_ready(reason))), Answer::UnderWay);
        assert_eq!(Answer::from(&Err(Error::not_ready("no room"))), Answer::Failed);
        let done = v1::CommandReply { equal: true, ..Default::default() };
        assert_eq!(Answer::from(&Ok(done.clone())), Answer::Done(done));
    }

    #[test]
    fn released_error_prefix_means_in_progress() {
        let answer = |reason: &str| Answer::from(&Err(Error::not_ready(reason.to_owned())));
        assert_eq!(answer("in progress"), Answer::UnderWay);
        assert_eq!(answer("seed is in progress"), Answer::Failed);
        assert_eq!(UNDER_WAY, "in progress", "managers of the first release match this prefix");
    }
}
