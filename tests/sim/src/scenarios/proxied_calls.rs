//! How a proxy's calls affect each other, and what a distant leader adds to them.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use futures::future::{try_join, try_join_all, try_join3};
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

/// Two calls overlap, and the origin denies one of them. The response of the one that began later decides what an
/// outage finds, although the denial arrives first.
pub(super) fn overlapping_denial(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    setup.set("proxies.api.withdraw_on", "[403]");
    setup.set("proxies.api.fallback", "all");
    script(world, async move {
        let next = Rc::new(RefCell::new((Duration::ZERO, outage())));
        let served = next.clone();
        start_origin(world, move |_| served.borrow().clone());
        let followers = all_but(leader(world).await);
        // The first kind becomes a pending fill, and the second a copy.
        for kind in ["max-age=600", "private"] {
            for is_denial_later in [false, true] {
                let path = format!("/{kind}/{is_denial_later}");
                let reload = Message::request("GET", &path).with("cache-control", "no-cache");
                let call = async |node, starts_after, response| {
                    sleep(starts_after).await;
                    next.replace(response);
                    get(world, node, reload.clone()).await
                };
                call(followers[0], ms(2_000), (ms(0), ok("max-age=600", "old"))).await?;
                let [denial_at, success_at] = if is_denial_later {
                    [2_300, 2_000]
                } else {
                    [2_000, 2_300]
                };
                let denial = (ms(600), Message::response(403).with_json("denied"));
                let (denied, answered) = try_join(
                    call(followers[0], ms(denial_at), denial),
                    call(followers[1], ms(success_at), (ms(1_500), ok(kind, "new"))),
                )
                .await?;
                ensure!(denied.status() == 403, "{path} got {denied}");
                ensure!(answered.body == "new", "{path} got {answered}");

                let last = call(followers[0], ms(2_000), (ms(0), outage())).await?;
                let expected = if is_denial_later { "down" } else { "new" };
                ensure!(last.body == expected, "the outage of {path} got {last}");
            }
        }
        Ok(())
    })
}

/// An outage confirms a denial, which deletes the stored response. A call that began after the denied one still
/// stores its response.
pub(super) fn confirmed_denial(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    script(world, async move {
        let next = Rc::new(RefCell::new((Duration::ZERO, outage())));
        let served = next.clone();
        start_origin(world, move |_| served.borrow().clone());
        let first = leader(world).await;
        let followers = all_but(first);
        let call = async |node, path, starts_after, response| {
            sleep(ms(starts_after)).await;
            next.replace(response);
            let reload = Message::request("GET", path).with("cache-control", "no-cache");
            get(world, node, reload).await
        };
        call(first, "/page", 2_000, (ms(0), ok("max-age=600", "old"))).await?;
        let denial = (ms(600), Message::response(403).with_json("denied"));
        let success = (ms(2_500), ok("max-age=600", "new"));
        try_join3(
            call(followers[0], "/page", 2_000, denial),
            call(followers[1], "/page", 2_300, success),
            call(first, "/other", 3_200, (ms(0), outage())),
        )
        .await?;
        sleep(ms(1_000)).await;
        let last = get(world, first, Message::request("GET", "/page")).await?;
        ensure!(last.body == "new", "the last reader got {last}");
        Ok(())
    })
}

/// A HEAD falls back on the response to GET. After a write, it reaches the origin although the breaker is still open.
pub(super) fn head_after_a_write(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    setup.set("proxies.api.allow_writes", "true");
    script(world, async move {
        let next = Rc::new(RefCell::new(ok("max-age=1", "").with("etag", "\"old\"")));
        let served = next.clone();
        start_origin(world, move |_| (Duration::ZERO, served.borrow().clone()));
        let node = leader(world).await;
        let send = async |method, item: usize| {
            get(
                world,
                node,
                Message::request(method, &format!("/items/{item}")),
            )
            .await
        };
        sleep(ms(2_000)).await;
        try_join_all((0..20).map(|item| send("GET", item))).await?;
        next.replace(outage());
        for _ in 0..40 {
            sleep(ms(500)).await;
            try_join_all((0..20).map(|item| send("GET", item))).await?;
        }
        next.replace(ok("max-age=1", "").with("etag", "\"new\""));
        let write = Message::request("POST", "/items/0?edit").with_json("{}");
        get(world, node, write).await?;
        let response = send("HEAD", 0).await?;
        let is_new = response.header("etag") == Some("\"new\"");
        ensure!(is_new, "the writer got {response}");
        Ok(())
    })
}

/// A write overtakes a URL's first call, for which another node waits with a request for another variant. An outage
/// finds both variants.
pub(super) fn overtaken_variant(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    setup.set("proxies.api.allow_writes", "true");
    script(world, async move {
        let is_down = Rc::new(Cell::new(false));
        let fails = is_down.clone();
        start_origin(world, move |request| match request.header("user-agent") {
            _ if fails.get() => (Duration::ZERO, outage()),
            Some(agent) => (ms(1_000), ok("max-age=0", agent).with("vary", "user-agent")),
            None => (Duration::ZERO, ok("no-store", "written")),
        });
        leader(world).await;
        let send = async |node, starts_after, request| {
            sleep(ms(starts_after)).await;
            get(world, node, request).await
        };
        let read = |node: NodeId, agent: &str| {
            Message::request("GET", &format!("/page/{node}")).with("user-agent", agent)
        };
        for node in NODES {
            let write = Message::request("POST", &format!("/page/{node}?edit")).with_json("{}");
            try_join3(
                send(node, 2_000, read(node, "first")),
                send(all_but(node)[0], 2_100, read(node, "second")),
                send(node, 2_300, write),
            )
            .await?;
        }
        sleep(ms(2_000)).await;
        is_down.set(true);
        for node in NODES {
            for agent in ["first", "second"] {
                let response = get(world, node, read(node, agent)).await?;
                ensure!(response.body == agent, "{agent} on n{node} got {response}");
            }
        }
        Ok(())
    })
}

/// A URL takes longer than its readers wait. Once the origin rejects it, only the first reader gets the old response.
pub(super) fn slow_rejection(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    script(world, async move {
        let next = Rc::new(RefCell::new(ok("max-age=1, must-revalidate", "old")));
        let served = next.clone();
        start_origin(world, move |_| (ms(6_000), served.borrow().clone()));
        leader(world).await;
        let read = async |node| {
            sleep(ms(5_000)).await;
            get(world, node, Message::request("GET", "/report")).await
        };
        read(0).await?;
        next.replace(Message::response(401).with_json("revoked"));
        let first = read(0).await?;
        ensure!(first.body == "old", "the first reader got {first}");
        for node in NODES {
            let response = read(node).await?;
            ensure!(response.status() == 401, "n{node} got {response}");
        }
        Ok(())
    })
}

/// Two slow calls for variants of a new URL overlap, so both begin under its first key. Each response is stored, but
/// not as fresh if a write has overtaken it.
pub(super) fn overlapping_variants(setup: &mut Setup, world: World) -> Script {
    const URLS: usize = 12;
    configure(setup);
    setup.set("proxies.api.allow_writes", "true");
    setup.plan.shards = 3;
    script(world, async move {
        let age = Rc::new(Cell::new("old"));
        let served = age.clone();
        start_origin(world, move |request| match request.header("user-agent") {
            Some(agent) => {
                let body = format!("{} {agent}", served.get());
                (
                    ms(8_000),
                    ok("max-age=600", &body).with("vary", "user-agent"),
                )
            }
            None => (Duration::ZERO, ok("no-store", "written")),
        });
        leader(world).await;
        let send = async |node, starts_after, request| {
            sleep(ms(starts_after)).await;
            get(world, node, request).await
        };
        let read = |url: usize, agent: &str| {
            Message::request("GET", &format!("/page/{url}")).with("user-agent", agent)
        };
        let is_written = |url: usize| url.is_multiple_of(2);
        let fill = async |url: usize| {
            let write = async {
                if is_written(url) {
                    let write = Message::request("POST", &format!("/page/{url}?edit"));
                    send(2, 11_000, write.with_json("{}")).await?;
                }
                Ok(())
            };
            let first = send(0, 2_000, read(url, "first"));
            try_join3(first, send(1, 7_000, read(url, "second")), write).await
        };
        try_join_all((0..URLS).map(fill)).await?;
        age.set("new");
        for url in 0..URLS {
            let response = send(2, 100, read(url, "second")).await?;
            if is_written(url) {
                let status = response.header("cache-status").unwrap_or_default();
                let is_current = response.body == "new second" || status.contains("STALE");
                ensure!(is_current, "URL {url} got {response} after its write");
                continue;
            }
            ensure!(response.body == "old second", "URL {url} got {response}");
            let response = send(2, 0, read(url, "first")).await?;
            ensure!(response.body == "old first", "URL {url} got {response}");
        }
        Ok(())
    })
}

/// A follower's readers call a failing origin themselves. The leader adds no call to theirs.
pub(super) fn failing_reads(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    setup.set("policy_defaults.refresh", "on_access");
    script(world, async move {
        let is_down = Rc::new(Cell::new(false));
        let added = Rc::new(Cell::new(0));
        let fails = is_down.clone();
        let counted = added.clone();
        start_origin(world, move |request| {
            if !fails.get() {
                return (Duration::ZERO, ok("max-age=2", "old"));
            }
            if request.header("x-request-id").is_none() {
                counted.set(counted.get() + 1);
            }
            (Duration::ZERO, outage())
        });
        let follower = all_but(leader(world).await)[0];
        let read = Message::request("GET", "/page").with("x-request-id", "1");
        sleep(ms(2_000)).await;
        get(world, follower, read.clone()).await?;
        sleep(ms(5_000)).await;
        is_down.set(true);
        for _ in 0..10 {
            let response = get(world, follower, read.clone()).await?;
            ensure!(response.body == "old", "a reader got {response}");
            sleep(ms(700)).await;
        }
        ensure!(added.get() == 0, "the leader added {} calls", added.get());
        Ok(())
    })
}

/// Some items hang, which shortens the wait for the others. One that works is still fetched in time, while slow calls
/// fill the default queue.
pub(super) fn beside_a_hang(setup: &mut Setup, world: World) -> Script {
    const HUNG: usize = 3;
    const SLOW: usize = 100;
    configure(setup);
    script(world, async move {
        let has_hang = Rc::new(Cell::new(false));
        let is_hanging = has_hang.clone();
        start_origin(world, move |request| {
            let (delay, body) = match request.target() {
                _ if !is_hanging.get() => (0, "old"),
                "/items/working" => (0, "new"),
                target if target.starts_with("/items/") => (60_000, "new"),
                _ => (900, "new"),
            };
            (ms(delay), ok("max-age=1, must-revalidate", body))
        });
        let node = leader(world).await;
        let read = async |path: String| get(world, node, Message::request("GET", &path)).await;
        let read_all = |folder: &'static str, count: usize| {
            try_join_all((0..count).map(move |number| read(format!("/{folder}/{number}"))))
        };
        sleep(ms(2_000)).await;
        read("/items/working".into()).await?;
        try_join(read_all("items", HUNG), read_all("slow", SLOW)).await?;
        sleep(ms(3_000)).await;

        has_hang.set(true);
        read_all("items", HUNG).await?;
        let working = async {
            sleep(ms(50)).await;
            read("/items/working".into()).await
        };
        let (_, response) = try_join(read_all("slow", SLOW), working).await?;
        ensure!(response.body == "new", "the working item got {response}");
        Ok(())
    })
}

/// A miss takes one round trip to a distant leader in the same region. The other nodes still make no call for its URL.
pub(super) fn distant_leader(setup: &mut Setup, world: World) -> Script {
    const ROUND_TRIP: Duration = ms(40);
    configure(setup);
    script(world, async move {
        let calls = Rc::new(Cell::new(0));
        let counted = calls.clone();
        start_origin(world, move |_| {
            counted.set(counted.get() + 1);
            (Duration::ZERO, ok("max-age=600", "body"))
        });
        let first = leader(world).await;
        let caller = all_but(first)[0];
        world.delay(caller, first, ROUND_TRIP / 2);
        sleep(ms(10_000)).await;
        // This opens the connections.
        get(world, caller, Message::request("GET", "/first")).await?;
        sleep(ms(100)).await;

        let miss = get(world, caller, Message::request("GET", "/page"));
        timeout(2 * ROUND_TRIP, miss)
            .await
            .context("the miss took two round trips")??;
        try_join_all(NODES.map(|node| get(world, node, Message::request("GET", "/page")))).await?;
        ensure!(calls.get() == 2, "two URLs took {} calls", calls.get());
        Ok(())
    })
}
