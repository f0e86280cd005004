//! The client addresses that have asked any node for the topology. A connection does not say how its
//! client found the node, but discovery cannot have sent one from another address, or an older one.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use holdfast_proto::peer::RedisAsker;
use tokio::sync::OnceCell;
use xxhash_rust::xxh3::xxh3_64;

/// With more addresses, all count as having asked.
const ADDRESSES_MAX: usize = 4096;

/// The key `None` stands for every address, and replaces the other keys. Instants are monotonic.
#[derive(Default)]
pub(super) struct Askers {
    known: BTreeMap<Option<IpAddr>, Asker>,
    digest: u64,
}

struct Asker {
    /// When the first connection that asked was opened.
    since: Duration,
    told_peers: Arc<OnceCell<()>>,
}

impl Askers {
    /// Records a request. Returns a cell to set once the peers have been told about the address.
    pub(super) fn note(
        &mut self,
        mut address: Option<IpAddr>,
        mut since: Duration,
    ) -> Arc<OnceCell<()>> {
        if self.known.contains_key(&None) {
            address = None;
        }
        if let Some(asker) = self.known.get_mut(&address) {
            asker.since = asker.since.min(since);
            return asker.told_peers.clone();
        }
        if address.is_none() || self.known.len() >= ADDRESSES_MAX {
            let earlier = self.known.values().map(|asker| asker.since);
            since = earlier.fold(since, Duration::min);
            address = None;
            *self = Self::default();
        }
        self.digest ^= xxh3_64(text(address).as_bytes());
        let told_peers = Arc::new(OnceCell::new());
        let asker = Asker {
            since,
            told_peers: told_peers.clone(),
        };
        self.known.insert(address, asker);
        told_peers
    }

    /// Returns whether discovery may have sent a connection here.
    pub(super) fn may_have_sent(&self, address: Option<IpAddr>, opened: Duration) -> bool {
        let asker = self.known.get(&address).or_else(|| self.known.get(&None));
        asker.is_some_and(|asker| opened >= asker.since)
    }

    /// Returns a value that is equal on nodes that know the same addresses.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn list(&self, now: Duration) -> Vec<RedisAsker> {
        let listed = self.known.iter().map(|(address, asker)| {
            let ago = now.saturating_sub(asker.since);
            RedisAsker {
                address: text(*address),
                asked_ms_ago: u64::try_from(ago.as_millis()).unwrap_or(u64::MAX),
            }
        });
        listed.collect()
    }

    pub(super) fn merge(&mut self, listed: &[RedisAsker], now: Duration) {
        for asker in listed {
            let since = now.saturating_sub(Duration::from_millis(asker.asked_ms_ago));
            self.note(asker.address.parse().ok(), since);
        }
    }
}

fn text(address: Option<IpAddr>) -> String {
    address.map_or_else(String::new, |address| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: usize) -> IpAddr {
        IpAddr::from(u32::try_from(number).unwrap().to_be_bytes())
    }

    #[test]
    fn only_later_connections_from_an_address_that_asked_count_on_any_node() {
        let second = Duration::from_secs;
        let (mut asked, mut peer) = (Askers::default(), Askers::default());
        asked.note(Some(host(1)), second(10));
        assert_ne!(peer.digest(), asked.digest());
        peer.merge(&asked.list(second(12)), second(102));
        assert_eq!(peer.digest(), asked.digest());
        assert!(peer.may_have_sent(Some(host(1)), second(100)));
        assert!(!peer.may_have_sent(Some(host(1)), second(99)));
        assert!(!peer.may_have_sent(Some(host(2)), second(101)));
    }

    #[test]
    fn too_many_addresses_count_as_all() {
        let now = Duration::from_secs(10);
        let (mut asked, mut peer) = (Askers::default(), Askers::default());
        for number in 0..ADDRESSES_MAX + 2 {
            asked.note(Some(host(number)), now);
        }
        assert_eq!(asked.list(now).len(), 1);
        peer.note(Some(host(1)), now);
        peer.merge(&asked.list(now), now);
        assert_eq!(peer.digest(), asked.digest());
        assert!(peer.may_have_sent(Some(host(2 * ADDRESSES_MAX)), now));
    }
}
