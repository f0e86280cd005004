//! Which of a proxy's readers share a call, and what each gets, where that depends on lifetimes and timeouts.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::{
    NODES, all_but, leader, ms,
    proxy_setup::{configure, get, ok, outage, start_origin},
    script,
};
use crate::{
    workloads::proxy::wire::Message,
    world::{NodeId, Script, Setup, World},
};

/// Longer than the default `fetch_timeout`.
const SLOW: Duration = ms(4_500);

/// One node's caller gets an outage page with a cookie. The other callers get neither the page nor a call of their own.
pub(super) fn private_outage_page(setup: &mut Setup, world: World) -> Script {
    setup.set("policy_defaults.error_ttl", "1min");
    proxy_script(setup, world, async move |origin, _| {
        for first in NODES {
            let path = format!("/busy/{first}");
            let page = outage().with("set-cookie", "id=1").with("retry-after", 60);
            origin.respond(Duration::ZERO, page);
            let own = read(world, first, &path).await?;
            ensure!(own.body == "down", "the first caller got {own}");
            for node in NODES {
                let response = read(world, node, &path).await?;
                let is_refused = response.status() == 503 && response.body != "down";
                let has_cookie = response.header("set-cookie").is_some();
                ensure!(is_refused && !has_cookie, "n{node} got {response}");
            }
            origin.expect_calls(1)?;
        }
        Ok(())
    })
}

pub(super) fn slow_response(setup: &mut Setup, world: World) -> Script {
    proxy_script(setup, world, async move |origin, follower| {
        origin.respond(SLOW, ok("max-age=600", "report"));
        for response in read_at_once(world, &NODES, 3, "/report").await? {
            ensure!(response.body == "report", "a reader got {response}");
        }
        sleep(ms(2_000)).await;
        let stored = Message::request("GET", "/report").with("cache-control", "only-if-cached");
        let response = get(world, follower, stored).await?;
        ensure!(response.body == "report", "the cache has {response}");
        origin.expect_calls(1)
    })
}

pub(super) fn busy_no_cache_response(setup: &mut Setup, world: World) -> Script {
    proxy_script(setup, world, async move |origin, follower| {
        origin.respond(ms(500), ok("no-cache", "busy"));
        read(world, follower, "/busy").await?;
        sleep(ms(2_000)).await;
        for response in read_at_once(world, &NODES, 40, "/busy").await? {
            ensure!(response.body == "busy", "a reader got {response}");
        }
        let calls = origin.take_calls();
        ensure!(calls < 60, "121 reads took {calls} calls");
        Ok(())
    })
}

/// A second poll gets the next message, although the first one was as slow as an outage.
pub(super) fn slow_polls(setup: &mut Setup, world: World) -> Script {
    setup.set("proxies.api.fallback", "all");
    proxy_script(setup, world, async move |origin, follower| {
        let unstored = Message::response(200).with("cache-control", "no-store");
        for (path, head) in [("/queue/a", unstored), ("/queue/b", Message::response(200))] {
            for message in ["0", "1"] {
                origin.respond(SLOW, head.clone().with_json(message));
                let response = read(world, follower, path).await?;
                ensure!(response.body == message, "{path} got {response}");
            }
        }
        Ok(())
    })
}

pub(super) fn simultaneous_polls(setup: &mut Setup, world: World) -> Script {
    proxy_script(setup, world, async move |origin, follower| {
        origin.respond(SLOW, Message::response(200).with_json("none"));
        read(world, follower, "/changes?since=1").await?;
        sleep(ms(100)).await;
        origin.respond(SLOW, ok("no-store", "message"));
        let polls = read_at_once(world, &NODES, 1, "/changes?since=2");
        let polled = timeout(SLOW + ms(500), polls).await;
        polled.context("a poll waited for another")??;
        origin.expect_calls(NODES.len())
    })
}

/// Two readers wait for a third one's response in vain, and still have the whole `hard_timeout` for their own.
pub(super) fn wait_for_a_private_response(setup: &mut Setup, world: World) -> Script {
    setup.set("policy_defaults.hard_timeout", "3s");
    proxy_script(setup, world, async move |origin, follower| {
        origin.respond(ms(2_000), ok("private", "own"));
        for response in read_at_once(world, &[follower], 3, "/me").await? {
            ensure!(response.body == "own", "a reader got {response}");
        }
        Ok(())
    })
}

pub(super) fn reader_behind_a_quota(setup: &mut Setup, world: World) -> Script {
    setup.set("upstreams.api.rate_limit", "2/min");
    setup.set("upstreams.api.burst", "1");
    proxy_script(setup, world, async move |origin, _| {
        let node = leader(world).await;
        origin.respond(Duration::ZERO, Message::response(200).with_json("1"));
        read(world, node, "/rates").await?;
        let reads = async {
            for _ in 0..10 {
                let response = read(world, node, "/rates").await?;
                let status = response.header("cache-status").unwrap_or_default();
                let is_stale = response.body == "1" && status.contains("STALE");
                ensure!(is_stale, "a reader got {response}");
            }
            Ok(())
        };
        let read = timeout(ms(3_000), reads).await;
        read.context("the readers waited for the quota")?
    })
}

/// A response is kept for outages, but serves no read and causes no call while the origin works.
pub(super) fn unreusable_responses(setup: &mut Setup, world: World) -> Script {
    setup.set("proxies.api.fallback", "all");
    proxy_script(setup, world, async move |origin, _| {
        let heads = [
            (200, "cache-control", "no-cache"),
            (302, "location", "https://cdn.example/a"),
            (200, "cache-control", "no-store"),
            (200, "cache-control", "private, max-age=600"),
            (200, "set-cookie", "visitor=first"),
        ];
        for (kind, (status, name, value)) in heads.into_iter().enumerate() {
            for (number, node) in NODES.repeat(2).into_iter().enumerate() {
                let sent = Message::response(status).with(name, value);
                origin.respond(Duration::ZERO, sent.with_json(number));
                let response = read(world, node, &format!("/each/{kind}")).await?;
                let is_own = response.body == number.to_string();
                let has_header = response.header(name) == Some(value);
                ensure!(is_own && has_header, "read {number} got {response}");
                sleep(ms(400)).await;
            }
            sleep(ms(1_500)).await;
            origin.expect_calls(1)?;
        }
        Ok(())
    })
}

/// An expired response that may not be served stale is no substitute for an origin that is only slow.
pub(super) fn expired_responses(setup: &mut Setup, world: World) -> Script {
    setup.set("proxies.api.fallback", "all");
    setup.set("policy_defaults.negative_ttl", "1s");
    proxy_script(setup, world, async move |origin, follower| {
        let stored = [
            ok("public, max-age=1, s-maxage=1", "old"),
            ok("max-age=1, stale-if-error=1", "old"),
            Message::response(404).with_json("old"),
        ];
        for (kind, old) in stored.into_iter().enumerate() {
            let path = format!("/expired/{kind}");
            origin.respond(Duration::ZERO, old);
            let first = read(world, follower, &path).await?;
            ensure!(first.body == "old", "{path} got {first} at first");
            // The read causes one refresh ahead.
            sleep(ms(5_000)).await;
            origin.respond(ms(500), Message::response(200).with_json("new"));
            let response = read(world, follower, &path).await?;
            ensure!(response.body == "new", "{path} got {response}");
        }
        Ok(())
    })
}

pub(super) fn recovery_of_the_origin(setup: &mut Setup, world: World) -> Script {
    setup.set("proxies.api.fallback", "all");
    setup.set("upstreams.api.breaker", "off");
    proxy_script(setup, world, async move |origin, follower| {
        for control in ["no-cache", "no-store"] {
            let path = format!("/recovered/{control}");
            origin.respond(Duration::ZERO, ok(control, "old"));
            read(world, follower, &path).await?;
            sleep(ms(2_000)).await;
            origin.respond(Duration::ZERO, outage());
            let mut failures = 0;
            while failures < 6 {
                let response = read(world, follower, &path).await?;
                ensure!(
                    response.body == "old",
                    "the outage of {path} got {response}"
                );
                sleep(ms(50)).await;
                failures += origin.take_calls();
            }
            origin.respond(ms(300), ok(control, "new"));
            // Just over the default `error_ttl`.
            sleep(ms(1_100)).await;
            let response = read(world, follower, &path).await?;
            ensure!(response.body == "new", "{path} got {response}");
        }
        Ok(())
    })
}

/// A HEAD can be answered from its own response or from that to GET, and never goes back to the older one.
pub(super) fn head_with_two_responses(setup: &mut Setup, world: World) -> Script {
    proxy_script(setup, world, async move |origin, follower| {
        let expect_version = async |method, version| {
            let response = get(world, follower, Message::request(method, "/release")).await?;
            let is_expected = response.header("x-version") == Some(version);
            ensure!(
                is_expected,
                "{method} got {response}, not version {version}"
            );
            Ok(())
        };
        origin.respond(Duration::ZERO, ok("max-age=600", "").with("x-version", 1));
        expect_version("HEAD", "1").await?;
        sleep(ms(1_000)).await;
        let brief = ok("max-age=1", "").with("x-version", 2);
        origin.respond(Duration::ZERO, brief.clone());
        expect_version("GET", "2").await?;
        expect_version("HEAD", "2").await?;
        // Now only the first response is fresh.
        origin.respond(ms(500), brief);
        sleep(ms(2_500)).await;
        expect_version("HEAD", "2").await
    })
}

/// An origin that gives every request the response that was last set.
struct SwitchedOrigin {
    response: RefCell<(Duration, Message)>,
    /// The calls since the response was set, or since they were last taken.
    calls: Cell<usize>,
}

impl SwitchedOrigin {
    fn respond(&self, delay: Duration, response: Message) {
        self.response.replace((delay, response));
        self.calls.take();
    }

    fn take_calls(&self) -> usize {
        self.calls.take()
    }

    fn expect_calls(&self, expected: usize) -> anyhow::Result<()> {
        let calls = self.take_calls();
        ensure!(
            calls == expected,
            "the origin got {calls} calls, not {expected}"
        );
        Ok(())
    }
}

/// Runs `steps` with the origin and a follower, once the cluster has settled.
fn proxy_script(
    setup: &mut Setup,
    world: World,
    steps: impl AsyncFnOnce(&SwitchedOrigin, NodeId) -> anyhow::Result<()> + 'static,
) -> Script {
    configure(setup);
    script(world, async move {
        let origin = Rc::new(SwitchedOrigin {
            response: RefCell::new((Duration::ZERO, outage())),
            calls: Cell::default(),
        });
        let called = origin.clone();
        start_origin(world, move |_| {
            called.calls.update(|calls| calls + 1);
            called.response.borrow().clone()
        });
        leader(world).await;
        sleep(ms(2_000)).await;
        steps(&origin, all_but(leader(world).await)[0]).await
    })
}

async fn read(world: World, node: NodeId, target: &str) -> anyhow::Result<Message> {
    Ok(get(world, node, Message::request("GET", target)).await?)
}

async fn read_at_once(
    world: World,
    nodes: &[NodeId],
    readers_per_node: usize,
    target: &str,
) -> anyhow::Result<Vec<Message>> {
    let readers = nodes.repeat(readers_per_node).into_iter();
    try_join_all(readers.map(|node| read(world, node, target))).await
}
