//! The permission that each gRPC method and HTTP path needs. A method that is not listed is denied.

/// The permission that a call needs before its request is examined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// No credential.
    Public,
    /// A user with any role.
    User,
    /// A user with any role. The handler must also check the request's keys.
    Keys,
    /// Read access to at least one prefix.
    AnyRead,
    /// Write access to at least one prefix.
    AnyWrite,
    /// Read access to all keys.
    ReadAll,
    /// Write access to all keys.
    WriteAll,
    /// The monitor, operator or admin role.
    Monitor,
    /// The operator or admin role.
    Operator,
    Admin,
    /// The admin role, proven by a certificate. A node that requires TLS enforces this even without a policy.
    AdminCertificate,
    /// A node's certificate. A node that requires TLS enforces this even without a policy.
    Node,
}

impl Requirement {
    /// Names the permission for the audit log.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Public => "nothing",
            Self::User | Self::Keys => "a role",
            Self::AnyRead => "read access to a prefix",
            Self::AnyWrite => "write access to a prefix",
            Self::ReadAll => "read access to all keys",
            Self::WriteAll => "write access to all keys",
            Self::Monitor => "the monitor role",
            Self::Operator => "the operator role",
            Self::Admin => "the admin role",
            Self::AdminCertificate => "an admin certificate",
            Self::Node => "a node certificate",
        }
    }
}

/// Looks up a path such as `/annulus.v1.Kv/Put` or `/metrics`.
#[must_use]
pub fn requirement(path: &str) -> Option<Requirement> {
    use Requirement::*;
    let path = path.strip_prefix('/')?;
    Some(match path.split_once('/').unwrap_or(("", path)) {
        ("", "healthz" | "readyz") | ("grpc.health.v1.Health", "Check" | "Watch" | "List") => {
            Public
        }
        // The console's static files contain no data.
        ("", "") | ("console", _) => Public,
        ("", "metrics") | ("api", "cluster" | "locate" | "history") => Monitor,
        ("api", "keys" | "key") => Keys,
        // This is for a change. The handler lets monitors read the level.
        ("", "log-level") => Admin,
        (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        )
        | ("annulus.v1.Routes", "Get") => User,
        ("annulus.v1.Kv", method) => kv(method)?,
        ("annulus.v1.Watch", "Watch" | "WatchShards") => Keys,
        ("annulus.v1.Backup", "Take" | "Read" | "Control" | "Mark") => ReadAll,
        ("annulus.v1.Admin", method) => admin(method)?,
        (
            "annulus.v1.Peer",
            "Link" | "SendSnapshot" | "Adopt" | "Describe" | "Found" | "Push" | "Heartbeat"
            | "Command" | "Survey" | "BeginEra" | "Appoint",
        ) => Node,
        _ => return None,
    })
}

fn kv(method: &str) -> Option<Requirement> {
    Some(match method {
        "Put" | "Get" | "MultiGet" | "Scan" | "Count" | "ScanSlices" | "Delete" | "Cas"
        | "Incr" | "IncrWithTtl" | "Append" | "Batch" | "DeleteRange" | "Purge" | "Pipeline"
        | "GetKeyLease" | "Txn" | "TxnGet" | "Expire" => Requirement::Keys,
        "OpenSnapshot" | "CloseSnapshot" => Requirement::AnyRead,
        "TxnStep" => Requirement::Node,
        "OpenWriter" | "CloseWriter" | "OpStatus" | "GrantLease" | "KeepAlive" | "InspectLease"
        | "RevokeLease" | "ListLeases" => Requirement::AnyWrite,
        // A shard's revision is shared by all of its keys.
        "Advance" => Requirement::WriteAll,
        _ => return None,
    })
}

fn admin(method: &str) -> Option<Requirement> {
    Some(match method {
        "WhoAmI" => Requirement::Public,
        "Status" | "Overview" | "GetSettings" | "PlanRebalance" | "ListMoves" | "Explain"
        | "GetUpgrade" | "GetGrowth" | "WhatIf" | "Diagnostics" | "Hot" | "History"
        | "GetPlacement" | "GetQuotas" => Requirement::Monitor,
        // `Verify` changes no keys, but it writes to the log and reads a group's whole state.
        "ChangeNode" | "ChangeSettings" | "ApplyRebalance" | "PauseRebalance" | "CancelMove"
        | "MoveLeader" | "BalanceLeaders" | "FinishUpgrade" | "ChangeGrowth" | "Verify"
        | "AddNote" | "ChangePlacement" => Requirement::Operator,
        // An export contains the policy with its token hashes. A quota can delete keys.
        "GetAuth" | "ChangeAuth" | "ExportManager" | "ChangeQuota" => Requirement::Admin,
        // These calls are needed when the policy is missing or cannot be changed.
        "Init" | "InitWithAuth" | "AdoptNodes" | "Recover" => Requirement::AdminCertificate,
        _ => return None,
    })
}
