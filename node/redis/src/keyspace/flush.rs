//! FLUSHDB and FLUSHALL. An application sends them to clear its own cache, so they spare the proxies' responses.
//!
//! No barrier covers "all keys but these", and a new kind would need a feature level. The rest of database 0
//! is therefore deleted by the prefixes that branch off the proxies' names. That needs no read, and also fences
//! the fetches and leases of keys that have no entry yet.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_cache::Mutation;
use holdfast_error::Error;
use holdfast_proto::{
    database::{Database, MARKER},
    v1::{self, delete_request::Target},
};

use crate::session::Session;

/// Deletes the selected database, or all of them.
pub(super) async fn flush(session: &mut Session, flushes_all: bool) -> Result<(), Error> {
    if flushes_all || session.database == Database::DEFAULT {
        flush_default(session).await?;
    } else {
        let prefix = session.database.stored(&Bytes::new());
        session.write(delete(Target::Prefix(prefix))).await?;
    }
    if flushes_all {
        let others = delete(Target::Prefix(Bytes::from_static(MARKER)));
        session.write(others).await.map_err(Error::maybe_applied)?;
    }
    Ok(())
}

async fn flush_default(session: &mut Session) -> Result<(), Error> {
    let spared: Vec<String> = {
        let rules = session.resp.cache.rules();
        let proxies = rules.policy_set().node.proxies.iter();
        proxies.map(|proxy| format!("{}/", proxy.name)).collect()
    };
    let all = delete(Target::All(true));
    if spared.is_empty() {
        return session.write(all).await.map(drop);
    }
    let parts = targets_outside(&spared).into_iter().map(delete).collect();
    session.write_in_parts(&all, parts).await
}

/// Returns the targets that together cover each key without a spared prefix. No spared prefix may begin with another.
fn targets_outside(spared: &[String]) -> Vec<Target> {
    let spared = BTreeSet::from_iter(spared.iter().map(String::as_bytes));
    let stems = spared
        .iter()
        .flat_map(|prefix| (0..prefix.len()).map(|length| &prefix[..length]));
    let stems = BTreeSet::from_iter(stems);
    let keys = stems.iter().filter(|stem| !stem.is_empty());
    let keys = keys.map(|stem| Target::Key(Bytes::copy_from_slice(stem)));
    let branches = stems
        .iter()
        .flat_map(|&stem| (0..=u8::MAX).map(move |byte| [stem, &[byte]].concat()))
        .filter(|branch| !stems.contains(&branch[..]) && !spared.contains(&branch[..]));
    keys.chain(branches.map(|branch| Target::Prefix(branch.into())))
        .collect()
}

fn delete(target: Target) -> Mutation {
    Mutation::Delete(v1::DeleteRequest {
        target: Some(target),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_outside_the_prefixes_is_covered_once() {
        let spared = ["a/", "ab/", "bb/"].map(String::from);
        let targets = targets_outside(&spared);
        let mut keys = vec![Vec::new()];
        for _ in 0..4 {
            let longer = |key: &Vec<u8>| b"\0/ab\xff".map(|byte| [key, &[byte][..]].concat());
            keys = keys.iter().flat_map(longer).collect();
            for key in &keys {
                let covering = targets.iter().filter(|target| match target {
                    Target::Key(other) => other == key,
                    Target::Prefix(prefix) => key.starts_with(prefix),
                    _ => true,
                });
                let is_spared = spared
                    .iter()
                    .any(|prefix| key.starts_with(prefix.as_bytes()));
                assert_eq!(covering.count(), usize::from(!is_spared), "{key:?}");
            }
        }
    }
}
