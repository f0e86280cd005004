//! A Get has the same result with the client's first attempt as on its general read path.

use std::time::Duration;

use holdfast_client::{Client, Consistency, Error, Found, Get, Ttl};
use holdfast_proto::Token;

use crate::in_process;

/// The first few Gets of a client are unary, and never use the first attempt.
const ROUNDS: usize = 20;

type Case = fn(&Client) -> Get;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_attempt_matches_the_general_path() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let fast = cluster.client(0);
    // Only the general path checks the replica's lag.
    let builder = cluster.builder().max_replica_lag(Duration::from_secs(3600));
    let endpoint = cluster.addresses(0).client.to_string();
    let general = builder.endpoints([endpoint]).build()?;
    let hits: [Case; 6] = [
        |client| client.get("small"),
        |client| client.get("empty"),
        |client| client.get("large"),
        |client| client.get("small").only_if_cached(),
        |client| client.get("small").consistency(Consistency::Local),
        |client| client.get("small").consistency(Consistency::Linearizable),
    ];
    let others: [Case; 4] = [
        |client| client.get("absent"),
        |client| client.get(""),
        |client| client.get("k".repeat(100_000)),
        |client| {
            let mut foreign = Token::new(1);
            foreign.see(0, 1);
            client.see(&foreign);
            client.get("small")
        },
    ];
    fast.set("empty", "").await?;
    fast.set("large", "l".repeat(200_000)).await?;
    let mut errors = 0;
    for round in 0..ROUNDS {
        let set = fast.set("small", round.to_string());
        let set = set.content_type("text/plain");
        set.ttl(Duration::from_secs(3600)).await?;
        for (index, case) in hits.iter().chain(&others).enumerate() {
            let (fast, general) = (fast.session(), general.session());
            let actual = case(&fast).await.map(without_times);
            let expected = case(&general).await.map(without_times);
            let label = format!("round {round}, case {index}");
            assert_eq!(describe(&actual), describe(&expected), "{label}");
            assert_eq!(fast.token(), general.token(), "{label}");
            let is_hit = actual
                .as_ref()
                .is_ok_and(|found| found.answer.value.is_some());
            assert_eq!(is_hit, index < hits.len(), "{label}");
            errors += usize::from(actual.is_err());
        }
    }
    assert_eq!(errors, 3 * ROUNDS);
    cluster.stop().await
}

/// Keeps only the presence of the fields that change between two reads.
fn without_times(mut found: Found) -> Found {
    let answer = &mut found.answer;
    answer.age = Duration::ZERO;
    answer.verified_within = answer.verified_within.map(|_| Duration::ZERO);
    answer.expires_in = answer.expires_in.map(|_| Duration::ZERO);
    if let Some(Ttl::Left(left)) = &mut answer.ttl {
        *left = Duration::ZERO;
    }
    found.replica.lag = found.replica.lag.map(|_| Duration::ZERO);
    found
}

fn describe(result: &Result<Found, Error>) -> String {
    format!("{result:?}")
}
