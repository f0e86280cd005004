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
    until: Duration,
    told_peers: Arc<OnceCell<()>>,
}

impl Askers {
    /// Records a request, which counts at least `until`. Returns a cell to set once the peers have been
    /// told about the address.
    pub(super) fn note(
        &mut self,
        mut address: Option<IpAddr>,
        mut since: Duration,
        mut until: Duration,
    ) -> Arc<OnceCell<()>> {
        if self.known.contains_key(&None) {
            address = None;
        }
        if let Some(asker) = self.known.get_mut(&address) {
            asker.since = asker.since.min(since);
            asker.until = asker.until.max(until);
            return asker.told_peers.clone();
        }
        if address.is_none() || self.known.len() >= ADDRESSES_MAX {
            for asker in self.known.values() {
                (since, until) = (since.min(asker.since), until.max(asker.until));
            }
            address = None;
            *self = Self::default();
        }
        self.digest ^= xxh3_64(text(address).as_bytes());
        let told_peers = Arc::new(OnceCell::new());
        let asker = Asker {
            since,
            until,
            told_peers: told_peers.clone(),
        };
        self.known.insert(address, asker);
        told_peers
    }

    /// Keeps a known address at least `until`.
    pub(super) fn renew(&mut self, address: Option<IpAddr>, until: Duration) {
        let key = address.filter(|_| !self.known.contains_key(&None));
        if let Some(asker) = self.known.get_mut(&key) {
            asker.until = asker.until.max(until);
        }
    }

    pub(super) fn forget_expired(&mut self, now: Duration) {
        for (address, _) in self.known.extract_if(.., |_, asker| asker.until <= now) {
            self.digest ^= xxh3_64(text(address).as_bytes());
        }
    }

    /// Returns whether discovery may have sent a connection here. An address that has expired does not
    /// count even before it is forgotten, or the connection would renew it.
    pub(super) fn may_have_sent(&self, address: Option<IpAddr>, opened: Duration) -> bool {
        let asker = self.known.get(&address).or_else(|| self.known.get(&None));
        asker.is_some_and(|asker| (asker.since..asker.until).contains(&opened))
    }

    /// Returns a value that is equal on nodes that know the same addresses.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn list(&self, now: Duration) -> Vec<RedisAsker> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let listed = self.known.iter().map(|(address, asker)| RedisAsker {
            address: text(*address),
            asked_ms_ago: millis(now.saturating_sub(asker.since)),
            expires_in_ms: millis(asker.until.saturating_sub(now)),
        });
        listed.filter(|asker| asker.expires_in_ms > 0).collect()
    }

    /// Adds a peer's list. An address without an expiry gets `lifetime`.
    pub(super) fn merge(&mut self, listed: &[RedisAsker], now: Duration, lifetime: Duration) {
        for asker in listed {
            let since = now.saturating_sub(Duration::from_millis(asker.asked_ms_ago));
            let left = match asker.expires_in_ms {
                0 => lifetime,
                millis => Duration::from_millis(millis),
            };
            self.note(asker.address.parse().ok(), since, now.saturating_add(left));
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
        asked.note(Some(host(1)), second(10), Duration::MAX);
        assert_ne!(peer.digest(), asked.digest());
        peer.merge(&asked.list(second(12)), second(102), Duration::MAX);
        assert_eq!(peer.digest(), asked.digest());
        assert!(peer.may_have_sent(Some(host(1)), second(100)));
        assert!(!peer.may_have_sent(Some(host(1)), second(99)));
        assert!(!peer.may_have_sent(Some(host(2)), second(101)));
    }

    #[test]
    fn address_expires_on_every_node_after_its_last_renewal() {
        let second = Duration::from_secs;
        let address = Some(host(1));
        let (mut asked, mut peer) = (Askers::default(), Askers::default());
        asked.note(address, second(0), second(10));
        asked.renew(address, second(20));
        peer.merge(&asked.list(second(5)), second(5), Duration::MAX);
        peer.forget_expired(second(19));
        assert!(peer.may_have_sent(address, second(19)));
        peer.forget_expired(second(20));
        // A node that has not forgotten the address yet must not bring it back.
        peer.merge(&asked.list(second(20)), second(20), Duration::MAX);
        peer.renew(address, second(30));
        assert!(!peer.may_have_sent(address, second(20)));
        assert_eq!(peer.digest(), Askers::default().digest());
    }

    #[test]
    fn expired_address_does_not_count_before_it_is_forgotten() {
        let second = Duration::from_secs;
        let address = Some(host(1));
        let mut askers = Askers::default();
        askers.note(address, second(0), second(10));
        assert!(askers.may_have_sent(address, second(9)));
        assert!(!askers.may_have_sent(address, second(10)));
    }

    #[test]
    fn address_from_an_earlier_release_gets_the_default_lifetime() {
        let (second, mut askers) = (Duration::from_secs, Askers::default());
        let listed = RedisAsker {
            address: host(1).to_string(),
            ..RedisAsker::default()
        };
        askers.merge(&[listed], second(5), second(10));
        assert_eq!(askers.list(second(14))[0].expires_in_ms, 1000);
    }

    #[test]
    fn too_many_addresses_count_as_all() {
        let now = Duration::from_secs(10);
        let (mut asked, mut peer) = (Askers::default(), Askers::default());
        for number in 0..ADDRESSES_MAX + 2 {
            asked.note(Some(host(number)), now, Duration::MAX);
        }
        assert_eq!(asked.list(now).len(), 1);
        peer.note(Some(host(1)), now, Duration::MAX);
        peer.merge(&asked.list(now), now, Duration::MAX);
        assert_eq!(peer.digest(), asked.digest());
        assert!(peer.may_have_sent(Some(host(2 * ADDRESSES_MAX)), now));
    }
}
