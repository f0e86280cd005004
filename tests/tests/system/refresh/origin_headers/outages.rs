//! A configured `stale_if_error` protects against outages, also when it is raised during one.

use std::fs;

use holdfast_tests::origin::Gate;

use super::*;
use crate::processes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_cache_value_is_served_stale_only_when_revalidation_fails() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    // The long interval leaves every fetch to the readers.
    let policy = users(
        &origin,
        "ttl: 1h, min_refresh_interval: 1h, soft_timeout: 2s",
    );
    let cluster = cluster(format!(
        "{policy}\npolicy_defaults: {{stale_if_error: 30d}}"
    ))
    .await?;
    let client = cluster.client(cluster.follower().await?);
    let hanging = Gate::closed();
    for (key, control, outage) in [
        ("user/1", "private, no-cache", Behaviour::status(503)),
        (
            "user/2",
            "max-age=0, must-revalidate",
            Behaviour::text("late").after(&hanging),
        ),
    ] {
        for value in ["first", "second"] {
            origin.respond(controlled(value, control));
            let answer = stored(&client, key).await?.answer;
            ensure!(
                answer.value.as_deref() == Some(value.as_bytes())
                    && answer.state != State::StaleOnError,
                "{control}: {answer:?}"
            );
        }
        origin.respond(outage);
        let answer = client.get(key).timeout(30 * SECOND).await?.answer;
        ensure!(
            answer.value.as_deref() == Some(b"second") && answer.state == State::StaleOnError,
            "{control}: {answer:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heroku_preset_ignores_cache_headers_by_default() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let vars = Answer::json(r#"{"A":"1"}"#).header("cache-control", "private, no-cache");
    origin.respond(Behaviour::Answer(vars));
    let token = tempfile::NamedTempFile::new()?;
    fs::write(&token, "token")?;
    let cluster = single_node(format!(
        "secrets: {{token: {{file: '{}'}}}}
upstreams: {{app: {{heroku: {{app: shop, token: '${{secret:token}}', config_vars: [A], api: '{}'}}}}}}
policies: [{{match: default, upstream: app}}, {{match: honour, upstream: app, origin: honour}}]",
        token.path().display(),
        origin.url("/")
    ))
    .await?;
    let client = cluster.client(0);
    assert_eq!(stored(&client, "default").await?.answer.state, State::Fresh);
    assert_eq!(stored(&client, "honour").await?.answer.state, State::Stale);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_extends_stale_if_error_of_stored_values() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::Answer(Answer::text("v").header("etag", "\"1\"")));
    origin.respond_at("/by-origin", controlled("v", "stale-if-error=3600"));
    let url = origin.url("/{1}");
    let setup = processes().shards(2).extra(format!(
        "upstreams: {{users: {{http: {{url: '{url}'}}}}}}
policy_defaults: {{refresh: never, stale_while_revalidate: 0s}}
policies:
  - {{match: 'user/*', upstream: users, ttl: 1h, stale_if_error: 1h}}
  - {{match: 'expired/*', upstream: users, ttl: 0s, stale_if_error: 0s}}"
    ));
    let cluster = setup.start().await?;
    let client = cluster.client_of_all();
    let mut extended = vec!["expired/1", "user/1", "user/2", "user/3", "user/4"];
    for key in extended.iter().chain(&["user/by-origin"]) {
        stored(&client, key).await?;
    }
    client.set("user/set", "v").await?;
    extended.push("user/set");
    client
        .set("user/by-client", "v")
        .stale_if_error(MINUTE)
        .await?;
    origin.respond(Behaviour::status(503));
    ensure!(client.get("expired/1").await.is_err());

    for node in 0..cluster.len() {
        let file = cluster.config_file(node);
        let text = fs::read_to_string(file)?
            .replace("stale_if_error: 1h", "stale_if_error: forever")
            .replace("stale_if_error: 0s", "stale_if_error: forever");
        fs::write(file.with_extension("next"), text)?;
        fs::rename(file.with_extension("next"), file)?;
        cluster.hang_up(node)?;
    }
    for node in 0..cluster.len() {
        let client = cluster.client(node);
        for key in &extended {
            cluster
                .until(
                    &format!("{key} is served forever by node {node}"),
                    async || {
                        read(&client, key).await.is_ok_and(|answer| {
                            answer.value.as_deref() == Some(b"v") && answer.expires_in.is_none()
                        })
                    },
                )
                .await?;
        }
        assert_eq!(read(&client, "expired/1").await?.state, State::StaleOnError);
        for key in ["user/by-origin", "user/by-client"] {
            ensure!(read(&client, key).await?.expires_in.is_some(), "{key}");
        }
    }
    cluster.stop().await
}
