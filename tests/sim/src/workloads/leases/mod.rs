//! Clients compete for the leases of a few keys, while another client sets, deletes and invalidates them.

mod check;

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use futures::future::{join, join_all};
use holdfast_proto::v1::{self, FetchOnMiss, LeaseState};
use tokio::time::sleep;

use self::check::{Change, Ending, Grant, History, Renewal};
use super::key_group::{
    ClusterTime, KeyGroup, Operation, Span, Target,
    client::{Client, Outcome, TIMEOUT, Write},
    duration,
    model::{Lifetime, number},
    writer,
};
use crate::world::{Setup, Workload, World};

const KEYS: usize = 2;
const CLIENTS: usize = 5;
/// The attempts of one request for a lease, all with the same request ID.
const ATTEMPTS: usize = 3;
/// Every value has this tag.
const TAG: usize = 0;
/// A holder decides only at the end whether its value has this tag.
const RESULT_TAG: usize = 1;
const RENEWAL_MS: u64 = 1_000;

pub(crate) struct Leases {
    /// Only names the keys, which have several writers.
    names: KeyGroup,
    history: RefCell<History>,
    last_value: Cell<u64>,
}

impl Workload for Leases {
    const NAME: &'static str = "leases";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("leases.won", 100),
        ("leases.held", 100),
        ("leases.completed", 30),
        ("leases.rejected", 10),
        ("leases.renewed", 10),
        ("leases.with_result_tag", 10),
    ];

    fn new(setup: &mut Setup, world: World) -> Self {
        setup.policy("{match: 'leases/*', leases: true, min_refresh_interval: 10ms}");
        Self {
            names: KeyGroup::new("leases/".into(), KEYS, |key| world.shard_of(key)),
            history: RefCell::default(),
            last_value: Cell::new(0),
        }
    }

    async fn run(&self, world: World) {
        let clients = (0..CLIENTS).map(|_| self.compete(world));
        join(self.change_keys(world), join_all(clients)).await;
    }

    async fn verify(&self, world: World) {
        if let Err(violation) = self.history.borrow().check(&ClusterTime::of(world)) {
            world.violation(format_args!("leases/: {violation}"));
        }
    }
}

impl Leases {
    async fn compete(&self, world: World) {
        let mut client = Client::new(world);
        while world.is_running() {
            if let Some(mut grant) = self.acquire(world, &mut client).await {
                // Some holders outlast their lease, and some never return.
                let work_ms = world.pick(&[20, 200, 200, grant.timeout_ms * 2]);
                self.work(world, &mut grant, world.range(0..work_ms)).await;
                if world.chance(0.9) {
                    grant.has_result_tag = world.chance(0.3);
                    grant.ending = Some(self.end(world, &mut client, &grant).await);
                }
                self.history.borrow_mut().grants.push(grant);
            }
            world.pause(5..200).await;
        }
    }

    /// Spends this long, and renews the lease meanwhile. Some holders stall instead.
    async fn work(&self, world: World, grant: &mut Grant, mut left_ms: u64) {
        while let Some(renewal) = &mut grant.renewal
            && left_ms > RENEWAL_MS / 3
            && world.chance(0.9)
        {
            sleep(Duration::from_millis(RENEWAL_MS / 3)).await;
            left_ms -= RENEWAL_MS / 3;
            let request = v1::GetRequest {
                key: self.names.key(grant.key),
                lease: true,
                renew_lease_id: grant.id,
                ..Default::default()
            };
            let start = world.now();
            let reply = world.request(world.any_node(), TIMEOUT, |cache, call| async move {
                cache.get(request, &call).await
            });
            let reply = reply.await;
            let lease = reply.result.ok().and_then(|response| response.lease);
            let state = lease.unwrap_or_default().state();
            world.trace(format_args!("leases/ renewal of {}: {state:?}", grant.id));
            if state == LeaseState::Won {
                world.count("leases.renewed");
                renewal.last = Span {
                    start,
                    end: reply.end,
                };
            }
        }
        sleep(Duration::from_millis(left_ms)).await;
    }

    async fn acquire(&self, world: World, client: &mut Client) -> Option<Grant> {
        let key = world.index(KEYS);
        let timeout_ms = world.pick(&[150, 600, 2_500]);
        let is_renewed = world.chance(0.5);
        let request = v1::GetRequest {
            key: self.names.key(key),
            lease: true,
            lease_timeout: duration(timeout_ms),
            lease_renewal: duration(RENEWAL_MS).filter(|_| is_renewed),
            fetch_on_miss: world.pick(&[FetchOnMiss::Sync, FetchOnMiss::Async]).into(),
            request_id: Some(client.next_request_id()),
            ..Default::default()
        };
        let start = world.now();
        for _ in 0..ATTEMPTS {
            let (node, request) = (world.any_node(), request.clone());
            // A short timeout makes a retry overtake the attempt before it.
            let timeout = world.pick(&[TIMEOUT, TIMEOUT / 20]);
            let reply = world.request(node, timeout, |cache, call| async move {
                cache.get(request, &call).await
            });
            let reply = reply.await;
            let end = reply.end;
            let response = match reply.result {
                Ok(response) => response,
                Err(failure) => {
                    let reason = failure.reason();
                    world.trace(format_args!("leases/ Get({key}) on n{node}: {reason}"));
                    continue;
                }
            };
            let answer = response.answer.filter(|answer| answer.value.is_some());
            let value = answer.as_ref().map(number);
            self.history.borrow_mut().served.extend(value);
            if answer.is_some_and(|answer| answer.state() == v1::State::Fresh) {
                self.history.borrow_mut().served_fresh.extend(value);
            }
            let lease = response.lease.unwrap_or_default();
            let (state, id) = (lease.state(), lease.id);
            world.trace(format_args!(
                "leases/ Get({key}) on n{node}: {value:?}, {state:?} {id}"
            ));
            match state {
                LeaseState::Won => {
                    world.count("leases.won");
                    world.acknowledged(node);
                    let span = Span { start, end };
                    return Some(Grant {
                        key,
                        id,
                        span,
                        timeout_ms,
                        renewal: (lease.renew_in_ms != 0).then_some(Renewal {
                            period_ms: RENEWAL_MS,
                            last: span,
                        }),
                        has_result_tag: false,
                        ending: None,
                    });
                }
                LeaseState::Unavailable => continue,
                LeaseState::Held => world.count("leases.held"),
                LeaseState::Unspecified => {}
            }
            break;
        }
        None
    }

    /// Completes or abandons a lease.
    async fn end(&self, world: World, client: &mut Client, grant: &Grant) -> Ending {
        let (key, shard) = self.names.keys[grant.key].clone();
        let value = world.chance(0.8).then(|| self.next_value());
        let write = if let Some(value) = value {
            let tags = [TAG]
                .into_iter()
                .chain(grant.has_result_tag.then_some(RESULT_TAG));
            Write::Complete(v1::CompleteLeaseRequest {
                key,
                lease_id: grant.id,
                value: value.to_string().into(),
                ttl: duration(world.range(50..500)),
                stale_while_revalidate: duration(world.pick(&[0, 1_000])),
                stale_if_error: duration(0),
                tags: tags.map(|tag| self.names.tag(tag)).collect(),
                ..Default::default()
            })
        } else {
            let failed = world.chance(0.5);
            Write::Abandon(v1::AbandonLeaseRequest {
                key,
                lease_id: grant.id,
                failed,
                retry_after: duration(100).filter(|_| failed),
                request_id: None,
            })
        };
        let (span, outcome) = client.write(write).await;
        world.trace(format_args!(
            "leases/ lease {} ended with {value:?} at {span}: {outcome}",
            grant.id
        ));
        match (value, outcome) {
            (Some(value), Outcome::Applied { token, .. }) => {
                world.count("leases.completed");
                if grant.has_result_tag {
                    world.count("leases.with_result_tag");
                }
                Ending::Completed(span, token.revision(shard), value)
            }
            (Some(value), Outcome::Rejected) => {
                world.count("leases.rejected");
                self.history.borrow_mut().rejected.insert(value);
                Ending::Released(span)
            }
            _ => Ending::Released(span),
        }
    }

    /// Voids or overtakes leases by changing their keys.
    async fn change_keys(&self, world: World) {
        let mut client = Client::new(world);
        while world.is_running() {
            world.pause(20..800).await;
            let key = world.index(KEYS);
            // Each key has a folder of its own.
            let target = world.pick(&[
                Target::Key(key),
                Target::Folder(key),
                Target::Tag(TAG),
                Target::Tag(RESULT_TAG),
            ]);
            let set = Operation::Set {
                key,
                value: self.next_value(),
                tag: Some(TAG),
                lifetime: Lifetime {
                    ttl_ms: Some(100),
                    stale_ms: 300,
                },
            };
            let operation = world.pick(&[
                set,
                Operation::Invalidate(target),
                Operation::Delete(target),
            ]);
            let (span, outcome) = client.write(writer::request(&self.names, operation)).await;
            world.trace(format_args!("leases/ {operation:?} at {span}: {outcome}"));
            let token = match outcome {
                Outcome::Applied { token, .. } => Some(token),
                Outcome::Unknown => None,
                Outcome::Rejected => continue,
            };
            let keys = match operation.target() {
                Target::Tag(_) => 0..KEYS,
                _ => key..key + 1,
            };
            let changes = keys.map(|key| Change {
                key,
                is_invalidation: matches!(operation, Operation::Invalidate(_)),
                is_of_result_tag: matches!(operation.target(), Target::Tag(RESULT_TAG)),
                span,
                revision: token.as_ref().map(|at| at.revision(self.names.keys[key].1)),
            });
            self.history.borrow_mut().changes.extend(changes);
        }
    }

    fn next_value(&self) -> u64 {
        self.last_value.update(|value| value + 1);
        self.last_value.get()
    }
}
