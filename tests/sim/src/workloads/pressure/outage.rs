//! An upstream fails for a while, for all its keys or for those under one prefix.

use std::{cell::RefCell, collections::BTreeSet, ops::Range, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_proto::limits::DEADLINE_DEFAULT;
use tokio::time::sleep;

use super::{
    OVERHEAD,
    client::{Read, get, get_request, repeat},
    is_disturbed, ms,
    origin::{Breakage, Origin},
};
use crate::world::{Setup, World};

const PREFIXES: [&str; 2] = ["outage/a/", "outage/b/"];
/// The keys under each prefix that are read again and again.
const KEYS: usize = 4;
const TTL: Duration = ms(2_000);
const STALE_WINDOW: Duration = ms(1_000);
/// Keys that an outage has hit may be refused for this long after it.
const RECOVERY: Duration = ms(11_000);
/// A read that takes longer has waited for a timeout.
const BRIEF_WAIT: Duration = ms(1_000).saturating_add(OVERHEAD);
/// After its reads of this many keys have waited for a timeout, a node does not wait for similar ones.
const FIRST_KEYS: usize = 3;

pub(super) struct Outage {
    world: World,
    traits: Traits,
    origin: Origin,
    reads: RefCell<Vec<Read>>,
}

#[derive(Debug, Clone)]
struct Traits {
    prefix: &'static str,
    breakage: Breakage,
    period: Range<Duration>,
}

impl Outage {
    pub(super) fn declare(setup: &mut Setup, world: World) -> Self {
        let start = world.millis(4_000..7_000);
        let (prefix, latency) = world.pick(&[
            ("outage/", ms(60)),
            ("outage/", ms(300)),
            (PREFIXES[0], ms(20)),
            (PREFIXES[0], ms(300)),
        ]);
        let traits = Traits {
            prefix,
            breakage: world.pick(&[
                Breakage::Refuses,
                Breakage::ServerError,
                Breakage::Hangs,
                Breakage::Hangs,
            ]),
            period: start..start + world.millis(8_000..13_000),
        };
        Self::with(setup, world, traits, latency)
    }

    /// Declares a long hang of the keys under one prefix.
    pub(super) fn partial_hang(setup: &mut Setup, world: World) -> Self {
        let traits = Traits {
            prefix: PREFIXES[0],
            breakage: Breakage::Hangs,
            period: ms(7_000)..ms(20_000),
        };
        Self::with(setup, world, traits, ms(20))
    }

    fn with(setup: &mut Setup, world: World, traits: Traits, latency: Duration) -> Self {
        let origin = Origin::new(world, latency);
        world.trace(format_args!(
            "outage takes {:?}: {traits:?}",
            origin.latency
        ));
        origin.declare(setup, "outage", "");
        setup.policy(format!(
            "{{match: 'outage/*', upstream: outage, ttl: {TTL:?}, \
             stale_while_revalidate: {STALE_WINDOW:?}, stale_if_error: 1h}}"
        ));
        Self {
            world,
            traits,
            origin,
            reads: RefCell::default(),
        }
    }

    pub(super) async fn run(&self) {
        let (world, traits) = (self.world, &self.traits);
        let outage = async {
            sleep(traits.period.start.saturating_sub(world.time())).await;
            let broken = (traits.prefix.to_owned(), traits.breakage);
            self.origin.set_broken(Some(broken));
            sleep(traits.period.end.saturating_sub(world.time())).await;
            self.origin.set_broken(None);
        };
        let reads = repeat(world, 50..200, |number| async move {
            // Most reads go to the first prefix, whose failures then outnumber the other's successes.
            let prefix = PREFIXES[usize::from(world.chance(0.3))];
            let key = if world.chance(0.4) {
                format!("{prefix}new/{number}")
            } else {
                format!("{prefix}{}", world.index(KEYS))
            };
            let (read, _) = get(world, get_request(&key), DEADLINE_DEFAULT).await;
            self.reads.borrow_mut().push(read);
        });
        tokio::join!(outage, reads);
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        let (rows, reads) = (self.origin.rows(), self.reads.borrow());
        let check = |read: &Read| {
            read.check_origin(self.world, &rows)?;
            let Traits { prefix, period, .. } = &self.traits;
            let is_hit = read.key().starts_with(prefix)
                && read.end >= period.start
                && read.start <= period.end + RECOVERY + OVERHEAD;
            let is_stored = |earlier: &Read| {
                earlier.key() == read.key()
                    && earlier.result.is_ok()
                    && earlier.end + OVERHEAD < read.start
            };
            if is_disturbed(self.world, read.start, read.end) {
                Ok(())
            } else if !is_hit {
                let is_beside = period.contains(&read.start);
                let counter = "no_added_failure.beside_a_partial_outage";
                self.world.add(counter, is_beside.into());
                self.check_healthy(read)
            } else if reads.iter().any(is_stored) {
                self.check_stored(read, &reads)
            } else {
                Ok(())
            }
        };
        let result = reads.iter().try_for_each(check);
        result.with_context(|| format!("{:?}, {:?} a call", self.traits, self.origin.latency))
    }

    fn check_healthy(&self, read: &Read) -> anyhow::Result<()> {
        self.world.count("no_added_failure.beside_an_outage");
        let row = read.row();
        let row = row.with_context(|| format!("an added failure: {read}"))?;
        self.world.count("bounded_age.beside_an_outage");
        let bound = TTL + STALE_WINDOW + self.origin.latency + OVERHEAD;
        ensure!(
            row.read_at + bound >= read.start,
            "the value is older than {bound:?}: {read}"
        );
        Ok(())
    }

    fn check_stored(&self, read: &Read, reads: &[Read]) -> anyhow::Result<()> {
        self.world.count("outage.served");
        ensure!(read.result.is_ok(), "a stored value was not served: {read}");
        let is_hung = self.traits.breakage == Breakage::Hangs;
        if !is_hung || self.follows_timeouts(read, reads) {
            self.world.count("outage.did_not_wait");
            let is_during_hang = is_hung && self.traits.period.contains(&read.start);
            let counter = "outage.did_not_wait_for_a_hang";
            self.world.add(counter, is_during_hang.into());
            ensure!(
                read.took() <= BRIEF_WAIT,
                "a later reader waited for the upstream: {read}"
            );
        }
        Ok(())
    }

    /// Returns whether a read of the same key has already waited for a timeout, or several reads of similar
    /// keys on the same node. A change of leader may lose that knowledge.
    fn follows_timeouts(&self, read: &Read, reads: &[Read]) -> bool {
        let has_waited = |earlier: &&Read| {
            earlier.result.is_ok()
                && earlier.took() > BRIEF_WAIT
                && earlier.end + OVERHEAD < read.start
                && !is_disturbed(self.world, earlier.start, read.end)
        };
        let waited: Vec<_> = reads.iter().filter(has_waited).collect();
        let folder = |read: &Read| PREFIXES.into_iter().find(|it| read.key().starts_with(it));
        let similar = waited
            .iter()
            .filter(|earlier| earlier.node == read.node && folder(earlier) == folder(read));
        let keys: BTreeSet<_> = similar.map(|earlier| earlier.key()).collect();
        keys.len() >= FIRST_KEYS || waited.iter().any(|earlier| earlier.key() == read.key())
    }
}
