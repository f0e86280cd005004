//! Moves sessions between nodes, and reads at every consistency level. Checks read-your-writes,
//! monotonic reads, staleness bounds, and the lag and revision that each response states.

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::v1::Role;

use super::history::{Change, Client, Command, Level, ReadMethod, Recorder};
use crate::world::{Setup, Workload, World};

/// The share of writes among the requests of each client. A session that never writes advances only
/// through the tokens of its reads.
const WRITE_SHARES: [f64; 4] = [0.5, 0.3, 0.0, 0.0];

pub(crate) struct Sessions {
    recorder: Recorder,
    keys: Vec<Bytes>,
}

impl Workload for Sessions {
    const NAME: &'static str = "sessions";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("sessions.writes", 100),
        ("sessions.local_reads", 100),
        ("sessions.session_reads", 200),
        ("sessions.bounded_reads", 50),
        ("sessions.linearizable_reads", 50),
        ("sessions.stated_lags", 500),
        ("sessions.learner_reads", 10),
        ("history.stale_reads", 1),
    ];

    fn new(_: &mut Setup, world: World) -> Self {
        let keys = (0..world.range(2..7)).map(|index| format!("sessions/{index}").into());
        Self {
            recorder: Recorder::default(),
            keys: keys.collect(),
        }
    }

    async fn run(&self, world: World) {
        join_all(WRITE_SHARES.map(|share| self.run_client(world, share))).await;
    }

    async fn verify(&self, world: World) {
        self.recorder.verify(world).await;
    }
}

impl Sessions {
    async fn run_client(&self, world: World, write_share: f64) {
        let mut client = self.recorder.client(world);
        while world.is_running() {
            let key = world.pick(&self.keys);
            if world.chance(write_share) {
                write(world, &mut client, &key).await;
            } else {
                let level = client.any_level();
                self.read(world, &mut client, &key, level).await;
            }
            // The next node is most likely to be behind right now.
            if world.chance(0.5) {
                self.read(world, &mut client, &key, Level::Session).await;
            }
            world.pause(0..250).await;
        }
    }

    async fn read(&self, world: World, client: &mut Client<'_>, key: &Bytes, level: Level) {
        let query = if world.chance(0.25) {
            client.query(ReadMethod::BatchGet, &self.keys, level)
        } else {
            client.query(ReadMethod::Get, std::slice::from_ref(key), level)
        };
        let Some(response) = client.read(world.any_node(), query).await else {
            return;
        };
        world.count(match level {
            Level::Local => "sessions.local_reads",
            Level::Session => "sessions.session_reads",
            Level::Bounded(_) => "sessions.bounded_reads",
            Level::Linearizable => "sessions.linearizable_reads",
        });
        if response.replica.replica_lag_ms.is_some() {
            world.count("sessions.stated_lags");
        }
        if response.replica.role() == Role::Learner {
            world.count("sessions.learner_reads");
        }
    }
}

async fn write(world: World, client: &mut Client<'_>, key: &Bytes) {
    let command = if world.chance(0.25) {
        Command::single(key.clone(), Change::Delete)
    } else {
        client.set(key)
    };
    if client.write(world.any_node(), command).await.is_some() {
        world.count("sessions.writes");
    }
}
