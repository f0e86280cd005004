//! The table of API methods: their names, their capacity pools, and whether they mutate.

/// An API method.
#[derive(Debug, PartialEq, Eq)]
pub struct Method {
    /// Its label in metrics and logs.
    pub name: &'static str,
    /// The gRPC path, or a path prefix if it ends in a dot.
    path: &'static str,
    pub kind: Kind,
    /// Whether the method may change state. Only then do errors report whether it was applied.
    pub is_mutation: bool,
    /// Whether the request carries a value.
    pub has_value: bool,
}

/// The capacity pool that an operation uses. Separate pools keep slow operations from blocking reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Served from memory, or parked while it waits.
    Read,
    /// Waits for a quorum.
    Write,
    /// An operator's change, which may take a while.
    Operator,
    /// A health check or an operator's query.
    Probe,
    /// A finite stream without a deadline. It is ended if the client stops reading.
    Transfer,
    /// A stream that never ends on its own.
    Endless,
}

pub const KINDS: [Kind; 6] = [
    Kind::Read,
    Kind::Write,
    Kind::Operator,
    Kind::Probe,
    Kind::Transfer,
    Kind::Endless,
];

const fn method(name: &'static str, path: &'static str, kind: Kind, is_mutation: bool) -> Method {
    Method {
        name,
        path,
        kind,
        is_mutation,
        has_value: false,
    }
}

const fn read(name: &'static str, path: &'static str) -> Method {
    method(name, path, Kind::Read, false)
}

const fn write(name: &'static str, path: &'static str) -> Method {
    method(name, path, Kind::Write, true)
}

const fn operator(name: &'static str, path: &'static str) -> Method {
    method(name, path, Kind::Operator, true)
}

/// The methods, most frequent first. [`Method::all`] adds those that this table's public type has no
/// room for. A test checks them against the protobuf descriptors.
pub(crate) static METHODS: [Method; 33] = [
    read("Get", "/holdfast.v1.CacheService/Get"),
    read("BatchGet", "/holdfast.v1.CacheService/BatchGet"),
    Method {
        has_value: true,
        ..write("Set", "/holdfast.v1.CacheService/Set")
    },
    write("Touch", "/holdfast.v1.CacheService/Touch"),
    write("Delete", "/holdfast.v1.CacheService/Delete"),
    write("Invalidate", "/holdfast.v1.CacheService/Invalidate"),
    write("Txn", "/holdfast.v1.TxnService/Txn"),
    write("Incr", "/holdfast.v1.TxnService/Incr"),
    read("AtomicGet", "/holdfast.v1.TxnService/AtomicGet"),
    read("Refresh", "/holdfast.v1.CacheService/Refresh"),
    read("Scan", "/holdfast.v1.CacheService/Scan"),
    method(
        "Watch",
        "/holdfast.v1.CacheService/Watch",
        Kind::Endless,
        false,
    ),
    read("Inspect", "/holdfast.v1.CacheService/Inspect"),
    Method {
        has_value: true,
        ..write("CompleteLease", "/holdfast.v1.CacheService/CompleteLease")
    },
    write("AbandonLease", "/holdfast.v1.CacheService/AbandonLease"),
    method(
        "Exchange",
        "/holdfast.v1.CacheService/Exchange",
        Kind::Endless,
        false,
    ),
    method(
        "List",
        "/holdfast.v1.UpstreamService/List",
        Kind::Probe,
        false,
    ),
    operator("Pause", "/holdfast.v1.UpstreamService/Pause"),
    operator("Resume", "/holdfast.v1.UpstreamService/Resume"),
    method(
        "Preview",
        "/holdfast.v1.UpstreamService/Preview",
        Kind::Probe,
        false,
    ),
    method(
        "Status",
        "/holdfast.v1.ClusterService/Status",
        Kind::Probe,
        false,
    ),
    method(
        "WatchMembers",
        "/holdfast.v1.ClusterService/WatchMembers",
        Kind::Endless,
        false,
    ),
    operator("AddMember", "/holdfast.v1.ClusterService/AddMember"),
    operator("Promote", "/holdfast.v1.ClusterService/Promote"),
    operator("Remove", "/holdfast.v1.ClusterService/Remove"),
    operator(
        "TransferLeader",
        "/holdfast.v1.ClusterService/TransferLeader",
    ),
    operator("Drain", "/holdfast.v1.ClusterService/Drain"),
    method(
        "SaveSnapshot",
        "/holdfast.v1.ClusterService/SaveSnapshot",
        Kind::Transfer,
        false,
    ),
    method(
        "Diagnose",
        "/holdfast.v1.ClusterService/Diagnose",
        Kind::Probe,
        false,
    ),
    method(
        "health",
        "/grpc.health.v1.Health/Watch",
        Kind::Endless,
        false,
    ),
    method("health", "/grpc.health.", Kind::Probe, false),
    method("reflection", "/grpc.reflection.", Kind::Endless, false),
    // Any other path.
    method("other", "/", Kind::Read, false),
];

static FURTHER_METHODS: [Method; 6] = [
    operator("SetPlacement", "/holdfast.v1.PlacementService/SetPlacement"),
    operator("ForceRemove", "/holdfast.v1.PlacementService/ForceRemove"),
    method(
        "PlanRecovery",
        "/holdfast.v1.PlacementService/PlanRecovery",
        Kind::Probe,
        false,
    ),
    // An upload changes no data. The audit log has the RecoverShard that uses it.
    method(
        "UploadShard",
        "/holdfast.v1.PlacementService/UploadShard",
        Kind::Probe,
        false,
    ),
    operator("RecoverShard", "/holdfast.v1.PlacementService/RecoverShard"),
    method(
        "SuggestLifetimes",
        "/holdfast.v1.AdviceService/SuggestLifetimes",
        Kind::Probe,
        false,
    ),
];

impl Kind {
    /// Returns the label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Operator => "operator",
            Self::Probe => "probe",
            Self::Transfer => "transfer",
            Self::Endless => "endless",
        }
    }
}

impl Method {
    pub const GET: &'static Self = &METHODS[0];
    pub const BATCH_GET: &'static Self = &METHODS[1];
    pub const SET: &'static Self = &METHODS[2];
    pub const TOUCH: &'static Self = &METHODS[3];
    pub const DELETE: &'static Self = &METHODS[4];
    pub const INVALIDATE: &'static Self = &METHODS[5];
    pub const TXN: &'static Self = &METHODS[6];
    pub const INCR: &'static Self = &METHODS[7];
    pub const ATOMIC_GET: &'static Self = &METHODS[8];

    /// Returns every method.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        METHODS.iter().chain(&FURTHER_METHODS)
    }

    /// Looks up a method by its gRPC path.
    pub fn of(path: &str) -> &'static Self {
        let (last, named) = METHODS.split_last().expect("the table is not empty");
        named
            .iter()
            .chain(&FURTHER_METHODS)
            .find(|method| {
                if method.path.ends_with('.') {
                    path.starts_with(method.path)
                } else {
                    path == method.path
                }
            })
            .unwrap_or(last)
    }

    /// Returns `service/method` for traces, or `None` for health, reflection and unknown paths.
    pub fn rpc(&self) -> Option<&'static str> {
        self.path.strip_prefix('/').filter(|_| self.is_ours())
    }

    /// Returns whether the method belongs to a Holdfast service.
    pub fn is_ours(&self) -> bool {
        self.path.starts_with("/holdfast.")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;

    use super::*;

    #[test]
    fn every_public_method_is_in_the_table() {
        let files = prost_types::FileDescriptorSet::decode(holdfast_proto::DESCRIPTORS)
            .unwrap()
            .file;
        let public = files
            .iter()
            .filter(|file| file.package() == "holdfast.v1")
            .flat_map(|file| &file.service)
            // What this node calls, and does not answer.
            .filter(|service| service.name() != "LoaderService");
        let described: BTreeSet<String> = public
            .flat_map(|service| {
                let path = |method: &str| format!("/holdfast.v1.{}/{method}", service.name());
                service.method.iter().map(move |method| path(method.name()))
            })
            .collect();
        let known: BTreeSet<String> = Method::all()
            .map(|method| method.path.to_owned())
            .filter(|path| path.starts_with("/holdfast."))
            .collect();
        assert_eq!(described, known);
        for method in Method::all() {
            assert!(
                method.path.ends_with('.')
                    || method.path == "/"
                    || Method::of(method.path) == method
            );
        }
    }

    #[test]
    fn unknown_methods_share_one_label() {
        for path in ["/holdfast.v2.CacheService/Get", "", "/", "Get", "/grpc.h"] {
            assert_eq!(Method::of(path).name, "other", "{path}");
        }
        let reflection = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";
        assert_eq!(Method::of(reflection).kind, Kind::Endless);
        let looked = Method::of("/grpc.health.v1.Health/Check");
        assert_eq!((looked.name, looked.kind), ("health", Kind::Probe));
    }

    #[test]
    fn mutations_use_write_or_operator_pools() {
        for method in Method::all() {
            let changes = [Kind::Write, Kind::Operator].contains(&method.kind);
            assert_eq!(method.is_mutation, changes, "{method:?}");
        }
    }

    #[test]
    fn constants_point_at_their_methods() {
        use Method as M;
        let constants = [
            M::GET,
            M::BATCH_GET,
            M::SET,
            M::TOUCH,
            M::DELETE,
            M::INVALIDATE,
            M::TXN,
            M::INCR,
            M::ATOMIC_GET,
        ];
        assert_eq!(
            constants.map(|method| method.name),
            [
                "Get",
                "BatchGet",
                "Set",
                "Touch",
                "Delete",
                "Invalidate",
                "Txn",
                "Incr",
                "AtomicGet"
            ]
        );
    }
}
