//! The classification of commands: whether they change something, read input, or ask for confirmation.

use annulus_client::{Error, OpIdText};

use crate::cli::Action;
use crate::commands::change::AdminChange;
use crate::commands::op::{Op, OpCommand};
use crate::commands::settings::{Settings, SettingsCommand};
use crate::commands::txn::Txn;
use crate::consent::Consent;
use crate::input::Input;

/// The properties of a command that the shared dispatch, timeout and error handling depend on.
#[derive(Clone, Copy, Debug)]
pub struct Properties<'a> {
    /// The command can change something, so a failure can leave its outcome unknown.
    pub mutates: bool,
    /// The command supports `-o value`.
    pub has_value: bool,
    /// `--timeout` bounds the whole command instead of each request.
    pub is_bounded: bool,
    /// Tells the user how to check the current state before retrying.
    pub check_hint: &'static str,
    /// The `--yes` and `--dry-run` flags of a command that asks for confirmation.
    pub consent: Option<&'a Consent>,
    /// The input to read before the timeout starts.
    pub input: Option<Input<'a>>,
}

impl Action {
    /// The admin change to confirm before the command runs. Fails with `BadRequest` for an invalid setting value.
    pub fn change(&self) -> Result<Option<AdminChange>, Error> {
        let requested = match self {
            Self::Moves(args) => args.change(),
            Self::Rebalance(args) => args.change(),
            Self::Node(args) => args.change(),
            Self::Leader(args) => Some(args.change()),
            Self::Settings(Settings { command: SettingsCommand::Set(set) }) => {
                set.change()?.map(|change| (change, &set.consent))
            }
            _ => None,
        };
        Ok(requested.map(|(change, _)| change))
    }

    /// The operation whose outcome the command looks up, if it is `op status`.
    #[must_use]
    pub fn looked_up(&self) -> Option<OpIdText> {
        let Self::Op(Op { command: OpCommand::Status(status) }) = self else { return None };
        Some(status.id)
    }

    /// Classifies the command. The match has no wildcard, so an unclassified command does not compile.
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "one arm per command")]
    pub fn properties(&self) -> Properties<'_> {
        let read_only = Properties {
            mutates: false,
            has_value: false,
            is_bounded: true,
            check_hint: "check `kvctl status`",
            consent: None,
            input: None,
        };
        let key_read = Properties { check_hint: "read the key", ..read_only };
        let key_write = Properties { mutates: true, ..key_read };
        let bulk = |check_hint| Properties { is_bounded: false, check_hint, ..read_only };
        let admin = |consent, check_hint| Properties {
            mutates: matches!(consent, Some(&Consent { dry_run: false, .. })),
            check_hint,
            consent,
            ..read_only
        };
        match self {
            Self::Put(args) => Properties {
                has_value: true,
                input: args.reads_input().then_some(Input::Value),
                ..key_write
            },
            Self::Scan(_) | Self::Count(_) => {
                Properties { has_value: true, is_bounded: false, ..read_only }
            }
            Self::Get(_) => Properties { has_value: true, ..key_read },
            Self::Delete(args) if args.key.is_some() => key_write,
            Self::Delete(args) => Properties {
                is_bounded: false,
                ..admin(Some(&args.consent), "see which keys are left with `kvctl scan`")
            },
            Self::Import(_) => {
                Properties { mutates: true, ..bulk("run the command again to resume") }
            }
            Self::Mirror(args) => {
                Properties { mutates: !args.dry_run, ..bulk("run the command again") }
            }
            Self::Restore(args) => Properties { mutates: true, ..bulk(args.check_hint()) },
            Self::Export(_) | Self::Backup(_) | Self::Doctor => bulk("check `kvctl status`"),
            Self::Upgrade(args) => Properties {
                is_bounded: args.consent().is_none(),
                ..admin(args.consent(), "check `kvctl upgrade status`")
            },
            Self::Recover(args) => Properties {
                is_bounded: false,
                ..admin(Some(&args.consent), "check `kvctl status`")
            },
            Self::Incr(_) | Self::Expire(_) | Self::Persist(_) => {
                Properties { has_value: true, ..key_write }
            }
            Self::Append(args) => Properties {
                has_value: true,
                check_hint: "list the keys with `kvctl scan`",
                input: args.reads_input().then_some(Input::Value),
                ..key_write
            },
            Self::Watch(_) => Properties { has_value: true, ..bulk("check `kvctl status`") },
            Self::Lease(_) | Self::Lock(_) | Self::Elect(_) => {
                Properties { mutates: true, has_value: true, ..bulk("check `kvctl status`") }
            }
            Self::Unlock(args) => Properties {
                has_value: true,
                is_bounded: false,
                ..admin(Some(&args.consent), "check `kvctl lock K --status`")
            },
            Self::Auth(args) => Properties {
                has_value: args.creates_token(),
                is_bounded: args.consent().is_none(),
                ..admin(args.consent(), "check `kvctl auth status` and the lists of `kvctl auth`")
            },
            Self::Batch(args) | Self::Txn(Txn { batch: args, .. }) => Properties {
                check_hint: "read the keys",
                input: Some(Input::File(&args.file)),
                ..key_write
            },
            Self::Moves(args) => Properties {
                is_bounded: !args.wait,
                ..admin(args.change().map(|(_, consent)| consent), "check `kvctl moves --all`")
            },
            Self::Rebalance(args) => {
                admin(args.change().map(|(_, consent)| consent), "check `kvctl moves --all`")
            }
            Self::Node(args) => Properties {
                is_bounded: !args.waits(),
                ..admin(args.change().map(|(_, consent)| consent), "check `kvctl nodes`")
            },
            Self::Leader(args) => admin(Some(args.change().1), "check `kvctl groups`"),
            Self::Settings(args) => Properties {
                is_bounded: !args.shows_plan(),
                ..admin(args.consent(), "check `kvctl settings get`")
            },
            Self::Quota(args) => Properties {
                is_bounded: args.consent().is_none(),
                ..admin(args.consent(), "check `kvctl quota list`")
            },
            Self::Autoscale(args) => {
                Properties { mutates: args.exec.is_some(), ..bulk("check `kvctl nodes`") }
            }
            Self::Bench(_) => Properties { mutates: true, is_bounded: false, ..read_only },
            Self::Version => Properties { has_value: true, ..read_only },
            Self::Op(_)
            | Self::Status
            | Self::Hot(_)
            | Self::Nodes
            | Self::Groups
            | Self::Shards(_)
            | Self::Ring(_)
            | Self::WhatIf(_)
            | Self::Manager(_)
            | Self::Explain(_)
            | Self::Verify(_)
            | Self::Completions(_) => read_only,
        }
    }
}
