//! The data behind the lock that apply and snapshot installation share.

use std::{io, sync::Arc};

use holdfast_proto::{feature_level, peer::AppliedRecord};

use super::{clients::ClientTable, error::ApplyError};
use crate::{
    state::{
        PublishedState,
        hash::{self, HashSum},
        record,
    },
    storage::{Family, StateStore},
};

/// The data that only apply and snapshot installation change.
pub(in crate::state) struct Writer {
    pub(in crate::state) published: PublishedState,
    pub(in crate::state) clients: ClientTable,
}

impl Writer {
    pub(in crate::state) fn load(store: &dyn StateStore) -> io::Result<Self> {
        let mut applied = decoded(store.get(Family::System, record::APPLIED)?)?;
        if applied.feature_level > feature_level::LATEST {
            return Err(io::Error::other(ApplyError::FeatureLevel {
                level: applied.feature_level,
            }));
        }
        // The stored sum follows another version's definition.
        if applied.hash_version != hash::VERSION {
            applied.hash_sum = HashSum::of(store)?.0;
        }
        let roster = record::decode_optional("roster", store.get(Family::System, record::ROSTER)?)?;
        Ok(Self {
            published: PublishedState {
                applied: Arc::new(applied),
                roster: roster.map(Arc::new),
            },
            clients: ClientTable::load(store)?,
        })
    }
}

pub(in crate::state) fn decoded(applied: Option<bytes::Bytes>) -> io::Result<AppliedRecord> {
    Ok(record::decode_optional("applied", applied)?.unwrap_or_default())
}
