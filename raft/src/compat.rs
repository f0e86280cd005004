//! The names that were public in release d655ef6. New code uses the names on the left.

pub use crate::{
    ChangeKind as What, ReadPosition as Standing, ReadRequirement as Seen, ScanContent as Shown,
};
