//! What becomes of a proxy's response between its caller's answer and its commit.

use std::{cell::Cell, io, rc::Rc};

use anyhow::ensure;
use holdfast_raft::sim::TcpStream;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    task::spawn_local,
    time::sleep,
};

use super::{NODES, leader, ms, script, slow_commits::slow_down_disks};
use crate::{
    machine::Machine,
    workloads::proxy::{CLIENTS, ORIGIN, PORT, wire::Message},
    world::{NodeId, Script, Setup, World},
};

/// The body of every URL. Without one, the origin is down.
type Content = Rc<Cell<Option<&'static str>>>;

/// The leader crashes with a follower's fill in its group. The follower hands that to the next leader, so
/// the third node serves it in an outage.
pub(super) fn lost_leader(setup: &mut Setup, world: World) -> Script {
    configure(setup);
    script(world, async move {
        let content = start_origin(world, "first");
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
        let content = start_origin(world, "first");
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

fn configure(setup: &mut Setup) {
    let url = format!("'http://{}'", Machine::address(ORIGIN, PORT));
    setup.set("upstreams.api.http.url", url);
    setup.set("proxies.api.listen", format!("'127.0.0.1:{PORT}'"));
    setup.set("proxies.api.upstream", "api");
    setup.set("version", "2");
}

fn start_origin(world: World, body: &'static str) -> Content {
    let content = Content::new(Cell::new(Some(body)));
    let mut incoming = world.network().listen(Machine::address(ORIGIN, PORT));
    let served = content.clone();
    spawn_local(async move {
        while let Some((stream, _)) = incoming.recv().await {
            spawn_local(serve(stream, served.clone()));
        }
    });
    content
}

async fn serve(stream: TcpStream, content: Content) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        Message::read(&mut stream).await?;
        let response = match content.get() {
            Some(body) => Message::response(200)
                .with("cache-control", "max-age=600")
                .with_json(body),
            None => Message::response(503).with_json("down"),
        };
        stream.write_all(&response.encode()).await?;
    }
}

async fn get(world: World, node: NodeId, request: Message) -> io::Result<Message> {
    let address = Machine::address(node, PORT).to_string();
    let mut stream = BufReader::new(world.network().connect(CLIENTS, address).await?);
    stream.write_all(&request.encode()).await?;
    Message::read(&mut stream).await
}
