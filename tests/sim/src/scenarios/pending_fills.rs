//! What becomes of a proxy's response between its caller's answer and its commit.

use std::{cell::Cell, rc::Rc, time::Duration};

use anyhow::ensure;
use tokio::time::sleep;

use super::{
    NODES, leader, ms,
    proxy_setup::{configure, get, ok, outage, start_origin},
    script,
    slow_commits::slow_down_disks,
};
use crate::{
    workloads::proxy::wire::Message,
    world::{NodeId, Script, Setup, World},
};

/// The body of every URL. Without one, the origin is down.
type Content = Rc<Cell<Option<&'static str>>>;

/// The leader crashes with a follower's fill in its group. The follower hands that to the next leader, so
/// the third node serves it in an outage.
pub(super) fn lost_leader(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    script(world, async move {
        let content = serve_content(world, "first");
        let lost = leader(world).await;
        let [caller, third] = [1, 2].map(|offset| (lost + offset) % NODES.len());
        sleep(ms(2_000)).await;
        // Only the first fill after a pause is committed at once.
        for path in ["/committed", "/pending"] {
            let response = get(world, caller, Message::request("GET", path)).await?;
            ensure!(response.body == "first", "{path} is {response}");
        }
        world.crash(&[lost]).await;
        content.set(None);
        sleep(ms(5_000)).await;
        let response = get(world, third, Message::request("GET", "/pending")).await?;
        ensure!(response.body == "first", "the outage got {response}");
        Ok(())
    })
}

/// While syncs are slow, a caller on each node reloads a fresh response. Its next reads get the new one.
pub(super) fn reload(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    script(world, async move {
        let content = serve_content(world, "first");
        let plain = |node: NodeId| Message::request("GET", &format!("/page/{node}"));
        leader(world).await;
        sleep(ms(2_000)).await;
        for node in NODES {
            get(world, node, plain(node)).await?;
        }
        slow_down_disks(world).await;
        content.set(Some("second"));
        for node in NODES {
            sleep(ms(2_000)).await;
            let reloaded = get(world, node, plain(node).with("cache-control", "no-cache")).await?;
            ensure!(reloaded.body == "second", "the reload got {reloaded}");
            for other in (0..NODES.len()).map(|offset| (node + offset) % NODES.len()) {
                let next = get(world, other, plain(node)).await?;
                ensure!(next.body == "second", "n{other} went back to {next}");
                // Another node applies a commit a moment later.
                sleep(ms(100)).await;
            }
        }
        Ok(())
    })
}

fn serve_content(world: World, body: &'static str) -> Content {
    let content = Content::new(Cell::new(Some(body)));
    let served = content.clone();
    start_origin(world, move |_| {
        let response = served
            .get()
            .map_or_else(outage, |body| ok("max-age=600", body));
        (Duration::ZERO, response)
    });
    content
}
