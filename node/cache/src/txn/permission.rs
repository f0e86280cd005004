//! The grants that a transaction needs, and its share of the rate limit.

use holdfast_error::Error;
use holdfast_request::{
    Admission,
    auth::{ClientRequest, Permission, Subject},
};
use holdfast_telemetry::methods::Method;

use super::{Txn, TxnOp};

impl TxnOp {
    /// Checks the grants for operations that are queued or that a script runs. Charges nothing. A
    /// refusal is recorded here.
    pub fn authorize_all(ops: &[Self], admission: &Admission) -> Result<(), Error> {
        ops.iter()
            .try_for_each(|op| admission.authorize(Method::TXN, op))
    }
}

impl ClientRequest for Txn {
    /// Covers both branches, so that a refusal does not reveal the result of the comparisons.
    fn permission(&self) -> Permission<'_> {
        // A single operation needs no allocation.
        if let ([], [op], []) = (&self.compare[..], &self.then[..], &self.otherwise[..]) {
            return op.permission();
        }
        let compared = self.compare.iter();
        let reads = compared.map(|compare| Permission::Read(&compare.key));
        Permission::All(reads.chain(self.ops().map(TxnOp::permission)).collect())
    }

    fn subject(&self) -> Subject {
        Subject::of_keys(self.keys())
    }

    fn cost(&self) -> usize {
        let writes = |ops: &[TxnOp]| -> usize {
            let writes = ops.iter().filter(|op| op.is_write());
            writes.map(TxnOp::items).sum()
        };
        writes(&self.then).max(writes(&self.otherwise)).max(1)
    }
}

impl ClientRequest for TxnOp {
    fn permission(&self) -> Permission<'_> {
        match self {
            Self::Get { key, .. } => Permission::Read(key),
            Self::Set { request, .. } => Permission::Write(&request.key),
            Self::Touch { request, .. } => Permission::Write(&request.key),
            Self::Delete(key) | Self::Invalidate(key) => Permission::Write(key),
            Self::Modify { key, .. } => Permission::Lease(key),
            Self::Copy {
                from,
                to,
                deletes_source,
                ..
            } => {
                let source = if *deletes_source {
                    Permission::Lease(from)
                } else {
                    Permission::Read(from)
                };
                Permission::All(vec![source, Permission::Write(to)])
            }
            Self::SetAll(sets) => {
                Permission::All(sets.iter().map(|set| Permission::Write(&set.key)).collect())
            }
        }
    }

    fn subject(&self) -> Subject {
        Subject::of_keys(self.keys())
    }
}
