//! The flights that wait for a slot: by rank, then by demand, then in order of arrival.
//!
//! A read raises its key's demand by requesting the refresh again. Demand also fades without any event,
//! so a flight's demand is checked again when it reaches the head of its rank.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use holdfast_proto::Key;

use super::slots::{FetchCause, FetchRank};
use crate::refresh::demand::Demand;

/// The first flight of a rank keeps its place while it has this share of its recorded demand.
const DEMAND_TOLERANCE: f32 = 0.8;
/// Bounds the flights of one rank that are moved back in one step.
const REVIEWED_MAX: usize = 1_000;
/// In a full queue, a flight displaces one of its own rank that has less than this share of its demand.
const DISPLACED_SHARE: f32 = 0.5;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// No inner map is empty.
    by_rank: BTreeMap<FetchRank, BTreeMap<Place, QueuedFlight>>,
    places: HashMap<Key, (FetchRank, Place)>,
    arrived: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The bits of the demand's weight, which sort like the number.
    weight: Reverse<u32>,
    arrival: u64,
}

#[derive(Debug)]
struct QueuedFlight {
    key: Key,
    since: Duration,
    demand: Demand,
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn push(&mut self, key: Key, rank: FetchRank, demand: Demand, since: Duration) {
        self.arrived += 1;
        self.insert(rank, self.arrived, QueuedFlight { key, since, demand });
    }

    /// Records a queued flight's new demand, and raises it to `rank` if it is lower.
    pub(super) fn promote(&mut self, key: &Key, rank: FetchRank, demand: Demand, now: Duration) {
        let Some(&(queued_as, place)) = self.places.get(key) else {
            return;
        };
        if queued_as >= rank {
            self.set_demand(queued_as, place, demand);
        } else if let Some(flight) = self.take(queued_as, place) {
            self.push(flight.key, rank, demand, now);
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
            for _ in 0..REVIEWED_MAX {
                let flights = self.by_rank.get_mut(&rank);
                let Some(mut first) = flights.and_then(BTreeMap::first_entry) else {
                    break;
                };
                let (place, first) = (*first.key(), first.get_mut());
                let demand = demand_of(&first.key);
                if demand.weight >= first.demand.weight * DEMAND_TOLERANCE {
                    first.demand.is_popular = demand.is_popular;
                    break;
                }
                self.set_demand(rank, place, demand);
            }
        }
    }

    /// Returns the ranks that have flights, highest first, each with the demand of its first.
    pub(super) fn heads(&self) -> impl Iterator<Item = (FetchRank, Demand)> {
        let ranks = self.by_rank.iter().rev();
        ranks.filter_map(|(&rank, flights)| Some((rank, flights.first_key_value()?.1.demand)))
    }

    /// Dequeues the first flight of a rank, or its last if it has more than `last_above`.
    pub(super) fn pop(&mut self, rank: FetchRank, last_above: usize) -> Option<Key> {
        let flights = self.by_rank.get(&rank)?;
        let (&place, _) = if flights.len() > last_above {
            flights.last_key_value()?
        } else {
            flights.first_key_value()?
        };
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
        self.miss_ranks().map(BTreeMap::len).sum()
    }

    pub(super) fn oldest_miss(&self) -> Option<Duration> {
        let firsts = self.miss_ranks().filter_map(BTreeMap::first_key_value);
        firsts.map(|(_, flight)| flight.since).min()
    }

    /// Counts the refreshes that a caller waits for, up to `limit`.
    pub(super) fn awaited(&self, limit: usize) -> usize {
        let is_awaited = |flight: &&QueuedFlight| flight.demand == Demand::AWAITED;
        let ranks = self.by_rank.values();
        let awaited = ranks.flat_map(|flights| flights.values().take_while(is_awaited));
        awaited.take(limit).count()
    }

    fn miss_ranks(&self) -> impl Iterator<Item = &BTreeMap<Place, QueuedFlight>> {
        let ranks = self.by_rank.iter();
        ranks.filter_map(|(rank, flights)| (rank.cause == FetchCause::Miss).then_some(flights))
    }

    fn set_demand(&mut self, rank: FetchRank, place: Place, demand: Demand) {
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
        let place = Place { weight, arrival };
        self.places.insert(flight.key.clone(), (rank, place));
        self.by_rank.entry(rank).or_default().insert(place, flight);
    }

    fn take(&mut self, rank: FetchRank, place: Place) -> Option<QueuedFlight> {
        let flights = self.by_rank.get_mut(&rank)?;
        let taken = flights.remove(&place)?;
        if flights.is_empty() {
            self.by_rank.remove(&rank);
        }
        self.places.remove(&taken.key);
        Some(taken)
    }
}
