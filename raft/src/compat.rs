//! The names that were public in earlier releases. New code uses those that they refer to.

pub use crate::{
    ChangeKind as What, ReadPosition as Standing, ReadRequirement as Seen, ScanContent as Shown,
};

#[doc(hidden)]
impl crate::Replica {
    pub fn standing(&self) -> Standing {
        self.read_position()
    }

    pub fn noted_role(&self) -> holdfast_proto::v1::Role {
        self.cached_role()
    }
}
