//! The flights that wait for a turn: by rank, then by demand, then in order of arrival.
//!
//! A read raises its key's demand by requesting the refresh again. Demand also fades without any event,
//! so a flight's demand is checked again when it reaches the head of its rank.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use holdfast_proto::Key;

use super::rank::{FetchCause, FetchRank};
use crate::demand::Demand;

/// The first flight of a rank keeps its place while it has this share of its recorded demand.
const DEMAND_TOLERANCE: f32 = 0.8;
/// Bounds the flights of one rank that are moved back in one step.
const REVIEWED_MAX: usize = 1_000;
/// In a full queue, a flight displaces one of its own rank that has less than this share of its demand.
const DISPLACED_SHARE: f32 = 0.5;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// No inner map is empty.
    by_rank: BTreeMap<FetchRank, BTreeMap<QueuePosition, QueuedFlight>>,
    places: HashMap<Key, (FetchRank, QueuePosition)>,
    arrived: u64,
    /// The last refresh that left was one that a caller waits for.
    took_awaited: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    /// The bits of the demand's weight, which sort like the number.
    weight: Reverse<u32>,
    arrival: u64,
}

#[derive(Debug)]
struct QueuedFlight {
    key: Key,
    demand: Demand,
    /// For a miss, the monotonic time from which its call may come too late for its reader.
    late_at: Option<Duration>,
}

impl QueuePosition {
    const FIRST: Self = Self::first_of(f32::INFINITY);
    /// Follows the flights that a caller waits for.
    const FIRST_UNAWAITED: Self = Self::first_of(f32::MAX);

    const fn first_of(weight: f32) -> Self {
        let weight = Reverse(weight.to_bits());
        Self { weight, arrival: 0 }
    }
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.places.contains_key(key)
    }

    pub(super) fn push(&mut self, key: Key, rank: FetchRank, demand: Demand) {
        self.arrived += 1;
        self.insert(
            rank,
            self.arrived,
            QueuedFlight {
                key,
                demand,
                late_at: None,
            },
        );
    }

    /// Records a queued flight's new demand, and raises it to `rank` if it is lower.
    pub(super) fn promote(&mut self, key: &Key, rank: FetchRank, demand: Demand) {
        let Some(&(queued_as, place)) = self.places.get(key) else {
            return;
        };
        if queued_as >= rank {
            self.set_demand(queued_as, place, demand);
        } else if let Some(flight) = self.take(queued_as, place) {
            self.push(flight.key, rank, demand);
        }
    }

    /// Records a reader of a queued miss. If the earlier readers are late, the miss starts over as the
    /// newest, or a key that is read all the time could stay behind for ever.
    pub(super) fn expect_reader(&mut self, key: &Key, now: Duration, queue_time: Duration) {
        let Some(&(rank, place)) = self.places.get(key) else {
            return;
        };
        if rank.cause == FetchCause::Miss
            && let Some(flight) = self.by_rank.get(&rank).and_then(|it| it.get(&place))
            && flight.late_at.is_none_or(|at| now >= at)
            && let Some(flight) = self.take(rank, place)
        {
            let late_at = Some(now.saturating_add(queue_time));
            self.arrived += 1;
            self.insert(rank, self.arrived, QueuedFlight { late_at, ..flight });
        }
    }

    /// Dequeues the key. Returns false if it was not queued.
    pub(super) fn withdraw(&mut self, key: &Key) -> bool {
        let place = self.places.get(key).copied();
        place.is_some_and(|(rank, place)| self.take(rank, place).is_some())
    }

    /// Moves back the first flights of each rank whose demand has faded.
    pub(super) fn review(&mut self, demand_of: impl Fn(&Key) -> Demand) {
        let ranks = self.by_rank.keys().copied();
        let ranks: Vec<_> = ranks.filter(|it| it.cause != FetchCause::Miss).collect();
        for rank in ranks {
            self.review_from(rank, QueuePosition::FIRST, &demand_of);
            if self.took_awaited {
                self.review_from(rank, QueuePosition::FIRST_UNAWAITED, &demand_of);
            }
        }
    }

    /// Returns the ranks that have flights, highest first, each with the demand of its first.
    pub(super) fn heads(&self) -> impl Iterator<Item = (FetchRank, Demand)> {
        let ranks = self.by_rank.iter().rev();
        ranks.filter_map(|(&rank, flights)| Some((rank, flights.first_key_value()?.1.demand)))
    }

    /// Dequeues the oldest miss of a rank, or the newest if the oldest is late.
    pub(super) fn pop_miss(&mut self, rank: FetchRank, now: Duration) -> Option<Key> {
        let flights = self.by_rank.get(&rank)?;
        let (_, oldest) = flights.first_key_value()?;
        let (&place, _) = if oldest.late_at.is_some_and(|at| now >= at) {
            flights.last_key_value()?
        } else {
            flights.first_key_value()?
        };
        Some(self.take(rank, place)?.key)
    }

    /// Dequeues the first refresh of a rank. Awaited ones alternate with those of popular keys, which a
    /// bulk refresh would otherwise keep stale.
    pub(super) fn pop_refresh(&mut self, rank: FetchRank) -> Option<Key> {
        let flights = self.by_rank.get(&rank)?;
        let unawaited = flights.range(QueuePosition::FIRST_UNAWAITED..).next();
        let popular = unawaited.filter(|(_, it)| self.took_awaited && it.demand.is_popular);
        let (&place, _) = popular.or_else(|| flights.first_key_value())?;
        self.took_awaited = place < QueuePosition::FIRST_UNAWAITED;
        Some(self.take(rank, place)?.key)
    }

    /// Drops the last flight, if it is well behind one of this rank and demand. A miss is never dropped.
    pub(super) fn drop_below(&mut self, rank: FetchRank, demand: Demand) -> Option<Key> {
        let (&lowest, flights) = self.by_rank.first_key_value()?;
        let (&place, last) = flights.last_key_value()?;
        let is_behind =
            lowest < rank || lowest == rank && last.demand.weight < demand.weight * DISPLACED_SHARE;
        if !is_behind || lowest.cause == FetchCause::Miss {
            return None;
        }
        Some(self.take(lowest, place)?.key)
    }

    pub(super) fn misses(&self) -> usize {
        self.of_cause(FetchCause::Miss).map(BTreeMap::len).sum()
    }

    /// Counts the requested refreshes that a caller waits for, up to `limit`.
    pub(super) fn awaited(&self, limit: usize) -> usize {
        let requested = self.of_cause(FetchCause::Requested);
        let awaited = requested.flat_map(|flights| flights.range(..QueuePosition::FIRST_UNAWAITED));
        awaited.take(limit).count()
    }

    fn of_cause(
        &self,
        cause: FetchCause,
    ) -> impl Iterator<Item = &BTreeMap<QueuePosition, QueuedFlight>> {
        let ranks = self.by_rank.iter();
        ranks.filter_map(move |(rank, flights)| (rank.cause == cause).then_some(flights))
    }

    fn review_from(
        &mut self,
        rank: FetchRank,
        from: QueuePosition,
        demand_of: impl Fn(&Key) -> Demand,
    ) {
        for _ in 0..REVIEWED_MAX {
            let flights = self.by_rank.get_mut(&rank);
            let Some((&place, first)) = flights.and_then(|it| it.range_mut(from..).next()) else {
                return;
            };
            let demand = demand_of(&first.key);
            if demand.weight >= first.demand.weight * DEMAND_TOLERANCE {
                first.demand.is_popular = demand.is_popular;
                return;
            }
            self.set_demand(rank, place, demand);
        }
    }

    fn set_demand(&mut self, rank: FetchRank, place: QueuePosition, demand: Demand) {
        if let Some(flight) = self.take(rank, place) {
            self.insert(rank, place.arrival, QueuedFlight { demand, ..flight });
        }
    }

    fn insert(&mut self, rank: FetchRank, arrival: u64, mut flight: QueuedFlight) {
        // Every miss has a reader, so they go in order of arrival.
        if rank.cause == FetchCause::Miss {
            flight.demand = Demand::default();
        }
        let weight = Reverse(flight.demand.weight.to_bits());
        let place = QueuePosition { weight, arrival };
        self.places.insert(flight.key.clone(), (rank, place));
        self.by_rank.entry(rank).or_default().insert(place, flight);
    }

    fn take(&mut self, rank: FetchRank, place: QueuePosition) -> Option<QueuedFlight> {
        let flights = self.by_rank.get_mut(&rank)?;
        let taken = flights.remove(&place)?;
        if flights.is_empty() {
            self.by_rank.remove(&rank);
        }
        self.places.remove(&taken.key);
        Some(taken)
    }
}
