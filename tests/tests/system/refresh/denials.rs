//! Tests reads after the origin has answered 404, 403 or 451 for a stored value, under the default settings.

use anyhow::ensure;
use holdfast_client::{Client, Consistency, State};
use holdfast_proto::reason;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
};

use crate::{in_process, stored};

const USERS: usize = 10;

/// A cluster that has stored ten users, and a follower's client.
struct Scene {
    origin: Origin,
    cluster: Cluster,
    client: Client,
}

impl Scene {
    async fn start(policy: &str, more: &str) -> anyhow::Result<Self> {
        let origin = Origin::start().await?;
        origin.respond(Behaviour::text("admin"));
        let url = origin.url("/{1}");
        let extra = format!(
            "upstreams: {{users: {{http: {{url: \"{url}\"}}}}}}\npolicies: [{{match: \"user/*\", upstream: users, {policy}}}]\n{more}"
        );
        let cluster = in_process().in_memory().extra(extra).start().await?;
        let client = cluster.client(cluster.follower().await?);
        for user in 0..USERS {
            stored(&client, &format!("user/{user}")).await?;
        }
        Ok(Self {
            origin,
            cluster,
            client,
        })
    }

    /// Returns the user's value, "not found", or the reason of the error.
    async fn read(&self, user: usize) -> String {
        match self.client.get(format!("user/{user}")).await {
            Ok(found) if found.answer.state == State::Negative => "not found".to_owned(),
            Ok(found) => String::from_utf8_lossy(&found.answer.value.unwrap()).into_owned(),
            Err(error) => error.reason().to_owned(),
        }
    }

    async fn read_after_invalidation(&self, user: usize) -> anyhow::Result<String> {
        self.client.invalidate(format!("user/{user}")).await?;
        Ok(self.read(user).await)
    }

    async fn until_removed(&self, user: usize) -> anyhow::Result<()> {
        let is_removed = async || {
            let found = self.client.get(format!("user/{user}")).only_if_cached();
            found.await.is_ok_and(|found| found.answer.value.is_none())
        };
        self.cluster.until("the value is removed", is_removed).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_value_stays_hidden_in_an_outage() -> anyhow::Result<()> {
    let refused = reason::UPSTREAM_FAILED;
    let denials = [(404, "not found"), (403, refused), (451, refused)];
    for (status, expected) in denials {
        for other_key_succeeds in [true, false] {
            let scene = Scene::start("", "").await?;
            scene.origin.respond_at("/7", Behaviour::status(status));
            assert_eq!(scene.read_after_invalidation(7).await?, expected);
            assert_eq!(scene.read(7).await, expected);
            if other_key_succeeds {
                assert_eq!(scene.read_after_invalidation(8).await?, "admin");
            }
            scene.origin.respond_at("/7", Behaviour::status(503));
            scene.origin.respond(Behaviour::status(503));
            assert_eq!(scene.read(7).await, expected);
            scene.until_removed(7).await?;
            assert_eq!(scene.read_after_invalidation(7).await?, expected);
            assert_eq!(scene.read_after_invalidation(8).await?, "admin");
            scene.cluster.stop().await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_ends_an_explicit_stale_window() -> anyhow::Result<()> {
    let scene = Scene::start("stale_while_revalidate: 1h", "").await?;
    scene.origin.respond_at("/7", Behaviour::status(410));
    scene.client.invalidate("user/7").await?;
    let is_gone = async || scene.read(7).await == "not found";
    scene.cluster.until("the user is gone", is_gone).await?;
    scene.until_removed(7).await?;
    scene.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_read_gets_a_denial() -> anyhow::Result<()> {
    let scene = Scene::start("", "").await?;
    scene.origin.respond_at("/7", Behaviour::status(404));
    scene.client.invalidate("user/7").await?;
    let read = scene.client.get("user/7");
    let answer = read.consistency(Consistency::Linearizable).await?.answer;
    ensure!(answer.state == State::Negative, "{answer:?}");
    scene.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_of_every_key_keeps_the_fallback() -> anyhow::Result<()> {
    for status in [404, 403, 401] {
        let scene = Scene::start("", "").await?;
        scene.origin.respond(Behaviour::status(status));
        for user in 0..USERS {
            scene.read_after_invalidation(user).await?;
        }
        // These statuses refuse the upstream's credential.
        let expected = if status == 404 { "not found" } else { "admin" };
        assert_eq!(scene.read(0).await, expected);
        scene.origin.respond(Behaviour::status(503));
        for user in 0..USERS {
            assert_eq!(scene.read(user).await, "admin", "after {status}");
        }
        scene.cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_return_unread_after_a_bad_deploy() -> anyhow::Result<()> {
    let scene = Scene::start("", "").await?;
    scene.origin.respond(Behaviour::status(404));
    for user in 0..USERS {
        assert_eq!(scene.read_after_invalidation(user).await?, "not found");
    }
    scene.origin.respond(Behaviour::text("guest"));
    assert_eq!(scene.read(0).await, "guest");
    for user in 1..USERS {
        let is_back = async || {
            let found = scene.client.get(format!("user/{user}")).only_if_cached();
            (found.await).is_ok_and(|found| found.answer.value.as_deref() == Some(b"guest"))
        };
        scene.cluster.until("the value is back", is_back).await?;
    }
    scene.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cachish_item_outlasts_a_denial() -> anyhow::Result<()> {
    let scene = Scene::start("", "doors: {cachish: {items: {/item: user/7}}}").await?;
    scene.origin.respond(Behaviour::status(404));
    assert_eq!(scene.read_after_invalidation(7).await?, "admin");
    assert_eq!(scene.read_after_invalidation(8).await?, "not found");
    scene.cluster.stop().await
}
