//! The store of a closed state. Every call fails, so a late reader gets an error rather than
//! another state's data.

use std::{io, path::Path};

use bytes::Bytes;

use crate::storage::{Family, Scan, StateBatch, StateStore};

pub(super) struct ClosedStore;

pub(super) fn closed<T>() -> io::Result<T> {
    Err(io::Error::new(
        io::ErrorKind::NotConnected,
        "the state is closed",
    ))
}

impl StateStore for ClosedStore {
    fn get(&self, _: Family, _: &[u8]) -> io::Result<Option<Bytes>> {
        closed()
    }

    fn get_many(&self, _: Family, _: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>> {
        closed()
    }

    fn scan<'a>(&'a self, _: Family, _: &[u8], _: Option<&[u8]>) -> Scan<'a> {
        Box::new(std::iter::once(closed()))
    }

    fn write(&self, _: StateBatch) -> io::Result<()> {
        closed()
    }

    fn flush(&self) -> io::Result<()> {
        closed()
    }

    fn checkpoint(&self, _: &Path) -> io::Result<()> {
        closed()
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        closed()
    }

    fn compact(&self) -> io::Result<()> {
        closed()
    }
}
