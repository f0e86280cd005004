//! Misses or refreshes want more calls than a rate limit has, beside keys that must stay fresh.

use std::{cell::RefCell, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_proto::limits::DEADLINE_DEFAULT;

use super::{
    DURATION,
    client::{Read, get, get_request, repeat},
    is_disturbed, ms,
    origin::{Breakage, Origin, Row},
};
use crate::world::{Setup, World};

const KEPT_KEY: &str = "flood/kept";
const KEPT_TTL: Duration = ms(5_000);
/// A refresh waits this long for a flood to be recognized, and for its turn.
const TURN_WAIT: Duration = ms(4_000);
const WARM_KEY: &str = "flood/warm";
/// The origin has the warm key only from this time on, so that it is fetched during the flood.
const WARM_FROM: Duration = ms(4_000);
/// The rounds of a warm-up grow apart, and the next one comes within this time.
const WARM_WITHIN: Duration = ms(12_000);
/// The queue has reached its steady state after this long.
const RAMP: Duration = ms(12_000);
/// The least share of the limit that gives readers a value. Refreshes may take a quarter.
const USEFUL_SHARE: f64 = 0.7;

pub(super) struct Flood {
    world: World,
    traits: Traits,
    origin: Origin,
    reads: RefCell<Vec<Read>>,
}

#[derive(Debug, Clone, Copy)]
struct Traits {
    calls_per_second: u64,
    is_quota: bool,
    load: Load,
    /// The settings that keep `KEPT_KEY` fresh, and the time between its reads.
    kept_by: (&'static str, u64),
    client_timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Load {
    /// Reads of new keys, as a percentage of the limit.
    Misses(u64),
    /// Reads of stale keys with a low priority, which want twice the limit.
    Refreshes,
}

impl Flood {
    pub(super) fn declare(setup: &mut Setup, world: World) -> Self {
        let loads = [60, 150, 150, 250].map(Load::Misses);
        let load = world.pick(&[&loads[..], &[Load::Refreshes]].concat());
        let kept_by = [
            ("refresh: always, priority: high", 11_000),
            ("refresh: on_access, priority: high", 3_000),
            ("refresh: always", 11_000),
            ("refresh: always", 11_000),
        ];
        let traits = Traits {
            calls_per_second: world.pick(&[4, 5, 8]),
            is_quota: world.chance(0.3),
            load,
            kept_by: world.pick(&kept_by),
            client_timeout: world.pick(&[DEADLINE_DEFAULT, DEADLINE_DEFAULT, ms(1_500)]),
        };
        Self::with(setup, world, traits)
    }

    /// Declares misses beyond the limit.
    pub(super) fn of_misses(setup: &mut Setup, world: World) -> Self {
        let traits = Traits {
            calls_per_second: 5,
            is_quota: false,
            load: Load::Misses(150),
            kept_by: ("refresh: always", 11_000),
            client_timeout: DEADLINE_DEFAULT,
        };
        Self::with(setup, world, traits)
    }

    fn with(setup: &mut Setup, world: World, traits: Traits) -> Self {
        let origin = Origin::new(world, world.millis(200..600));
        world.trace(format_args!("flood takes {:?}: {traits:?}", origin.latency));
        origin.set_broken(Some((WARM_KEY.to_owned(), Breakage::ServerError)));
        let limit = if traits.is_quota {
            format!("{}/min, burst: 10", 60 * traits.calls_per_second)
        } else {
            format!("{}/s", traits.calls_per_second)
        };
        origin.declare(setup, "flood", &format!("rate_limit: {limit}"));
        for (pattern, settings) in [
            (KEPT_KEY, format!("ttl: {KEPT_TTL:?}, {}", traits.kept_by.0)),
            (WARM_KEY, format!("ttl: 1h, warm: ['{WARM_KEY}']")),
            ("flood/low/*", "ttl: 2s, priority: low".to_owned()),
            ("flood/new/*", "ttl: 1h".to_owned()),
        ] {
            setup.policy(format!(
                "{{match: '{pattern}', upstream: flood, {settings}}}"
            ));
        }
        Self {
            world,
            traits,
            origin,
            reads: RefCell::default(),
        }
    }

    pub(super) async fn run(&self) {
        let (world, traits) = (self.world, self.traits);
        self.read(KEPT_KEY.to_owned()).await;
        let kept_ms = traits.kept_by.1;
        let kept = repeat(world, kept_ms..kept_ms + 500, |_| {
            self.read(KEPT_KEY.to_owned())
        });
        let percent = match traits.load {
            Load::Misses(percent) => percent,
            Load::Refreshes => 200,
        };
        let pause_ms = 100_000 / (traits.calls_per_second * percent);
        let load = repeat(world, pause_ms / 2..pause_ms * 3 / 2, |number| {
            self.read(match traits.load {
                Load::Misses(_) => format!("flood/new/{number}"),
                Load::Refreshes => {
                    let keys = 4 * traits.calls_per_second as usize;
                    format!("flood/low/{}", number % keys)
                }
            })
        });
        let warm = async {
            tokio::time::sleep(WARM_FROM.saturating_sub(world.time())).await;
            self.origin.set_broken(None);
        };
        tokio::join!(kept, load, warm);
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        let (rows, reads) = (self.origin.rows(), self.reads.borrow());
        let mut all = reads.iter();
        all.try_for_each(|read| read.check_origin(self.world, &rows))?;
        self.check_misses(&reads)
            .and_then(|()| self.check_kept(&rows))
            .and_then(|()| self.check_warm(&rows))
            .with_context(|| format!("{:?}, {:?} a call", self.traits, self.origin.latency))
    }

    async fn read(&self, key: String) {
        let (read, _) = get(self.world, get_request(&key), self.traits.client_timeout).await;
        self.reads.borrow_mut().push(read);
    }

    /// Below the limit every miss succeeds, and beyond it about as many as the limit allows.
    fn check_misses(&self, reads: &[Read]) -> anyhow::Result<()> {
        let Load::Misses(percent) = self.traits.load else {
            return Ok(());
        };
        let is_judged = |read: &&Read| {
            read.key() != KEPT_KEY
                && read.start >= RAMP
                && !is_disturbed(self.world, read.start, read.end)
        };
        let judged: Vec<_> = reads.iter().filter(is_judged).collect();
        let count = judged.len();
        let served = judged.iter().filter(|read| read.result.is_ok()).count();
        self.world.add("no_added_failure.flood", count as u64);
        let share = (USEFUL_SHARE * 100.0 / percent as f64).min(1.0);
        ensure!(
            served as f64 >= share * count as f64,
            "only {served} of {count} misses got a value"
        );
        Ok(())
    }

    fn check_kept(&self, rows: &[Row]) -> anyhow::Result<()> {
        let calls = rows.iter().filter(|row| row.key == KEPT_KEY);
        let times: Vec<_> = calls.map(|row| row.read_at).chain([DURATION]).collect();
        for (&from, &to) in times.iter().zip(&times[1..]) {
            // A new leader spreads overdue refreshes over 10 s.
            if !is_disturbed(self.world, from, to.min(from + KEPT_TTL + TURN_WAIT)) {
                self.world.count("bounded_age.kept_fresh");
                ensure!(
                    to <= from + KEPT_TTL + TURN_WAIT,
                    "{KEPT_KEY} was not refreshed between {from:?} and {to:?}"
                );
            }
        }
        Ok(())
    }

    fn check_warm(&self, rows: &[Row]) -> anyhow::Result<()> {
        let until = WARM_FROM + WARM_WITHIN;
        if !is_disturbed(self.world, WARM_FROM, until) {
            self.world.count("bounded_age.warmed");
            let is_warmed = |row: &Row| row.key == WARM_KEY && row.read_at <= until;
            ensure!(
                rows.iter().any(is_warmed),
                "{WARM_KEY} was not fetched by {until:?}"
            );
        }
        Ok(())
    }
}
