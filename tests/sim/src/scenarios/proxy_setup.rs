//! A proxy on every node, a scripted origin, and a client.

use std::{io, rc::Rc, time::Duration};

use holdfast_raft::sim::TcpStream;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    task::spawn_local,
    time::sleep,
};

use crate::{
    machine::Machine,
    workloads::proxy::{CLIENTS, ORIGIN, PORT, wire::Message},
    world::{NodeId, Setup, World},
};

pub(super) fn configure(setup: &mut Setup) {
    let url = format!("'http://{}'", Machine::address(ORIGIN, PORT));
    setup.set("upstreams.api.http.url", url);
    setup.set("proxies.api.listen", format!("'127.0.0.1:{PORT}'"));
    setup.set("proxies.api.upstream", "api");
    setup.set("version", "2");
}

/// `respond` is called when a request arrives, and returns a delay and the response.
pub(super) fn start_origin(
    world: World,
    respond: impl Fn(&Message) -> (Duration, Message) + 'static,
) {
    let mut incoming = world.network().listen(Machine::address(ORIGIN, PORT));
    let respond = Rc::new(respond);
    spawn_local(async move {
        while let Some((stream, _)) = incoming.recv().await {
            spawn_local(serve(stream, respond.clone()));
        }
    });
}

pub(super) fn ok(cache_control: &str, body: &str) -> Message {
    Message::response(200)
        .with("cache-control", cache_control)
        .with_json(body)
}

pub(super) fn outage() -> Message {
    Message::response(503).with_json("down")
}

pub(super) async fn get(world: World, node: NodeId, request: Message) -> io::Result<Message> {
    let address = Machine::address(node, PORT).to_string();
    let mut stream = BufReader::new(world.network().connect(CLIENTS, address).await?);
    stream.write_all(&request.encode()).await?;
    Message::read(&mut stream).await
}

async fn serve(
    stream: TcpStream,
    respond: Rc<impl Fn(&Message) -> (Duration, Message)>,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (delay, response) = respond(&Message::read(&mut stream).await?);
        sleep(delay).await;
        stream.write_all(&response.encode()).await?;
    }
}
