//! Serves the API on the simulated network, changes its resources, and records what it did.

use std::{cell::RefCell, collections::BTreeMap, io, rc::Rc, time::Duration};

use holdfast_raft::sim::TcpStream;
use serde_json::json;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    task::spawn_local,
    time::sleep,
};

use super::{
    ORIGIN, PORT,
    api::{Api, Fate, Validation},
    faults::{Failure, Outage},
    model::{PAGE_TOKEN, REQUEST_ID, Resource, Route, TICKET, narrow},
    wire::Message,
};
use crate::{machine::Machine, world::World};

pub(super) struct Origin {
    pub(super) api: Api,
    pub(super) outages: Vec<Outage>,
    versions: RefCell<BTreeMap<Resource, Vec<Version>>>,
    /// Each request, with the time of its arrival.
    pub(super) requests: RefCell<Vec<(Duration, Message)>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Version {
    pub(super) since: Duration,
    pub(super) fate: Fate,
}

impl Origin {
    pub(super) fn new(api: Api, outages: Vec<Outage>) -> Rc<Self> {
        Rc::new(Self {
            api,
            outages,
            versions: RefCell::default(),
            requests: RefCell::default(),
        })
    }

    /// Starts tasks that last until the end of the run.
    pub(super) fn start(self: &Rc<Self>, world: World) {
        for endpoint in 0..self.api.endpoints.len() {
            spawn_local(self.clone().change_resources(world, endpoint));
        }
        let mut incoming = world.network().listen(Machine::address(ORIGIN, PORT));
        let origin = self.clone();
        spawn_local(async move {
            while let Some((stream, _)) = incoming.recv().await {
                spawn_local(origin.clone().serve(world, stream));
            }
        });
    }

    /// Gives access to a resource's versions, whose numbers are their indexes.
    pub(super) fn versions<T>(
        &self,
        resource: Resource,
        access: impl FnOnce(&mut Vec<Version>) -> T,
    ) -> T {
        let first = Version {
            since: Duration::ZERO,
            fate: Fate::Present,
        };
        let mut all = self.versions.borrow_mut();
        access(all.entry(resource).or_insert_with(|| vec![first]))
    }

    fn current(&self, resource: Resource) -> (usize, Fate) {
        let last = |all: &mut Vec<Version>| (all.len() - 1, all[all.len() - 1].fate);
        self.versions(resource, last)
    }

    fn change(&self, world: World, resource: Resource, fate: Fate) {
        let since = world.time();
        self.versions(resource, |all| all.push(Version { since, fate }));
        let version = self.current(resource);
        world.trace(format_args!("{resource:?} is now {version:?}"));
    }

    async fn change_resources(self: Rc<Self>, world: World, index: usize) {
        let endpoint = &self.api.endpoints[index];
        let mean = endpoint.change_interval.as_millis() as u64 / endpoint.ids / self.api.tenants();
        while world.is_running() {
            world.pause(1..2 * mean).await;
            let resource = Resource {
                endpoint: index,
                id: world.range(0..endpoint.ids),
                tenant: world.range(0..self.api.tenants()),
            };
            // The other fates must often outlast a stale window.
            let rarely = endpoint.change_interval.as_secs_f64() / 30.0;
            match self.current(resource) {
                (_, Fate::Present) if world.chance(rarely) => {
                    self.change(world, resource, endpoint.fate);
                }
                (_, fate) if fate == Fate::Present || world.chance(2.0 * rarely) => {
                    self.change(world, resource, Fate::Present);
                }
                _ => {}
            }
        }
    }

    async fn serve(self: Rc<Self>, world: World, stream: TcpStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let request = Message::read(&mut stream).await?;
            let route = self.api.route(&request);
            let now = world.time();
            self.requests.borrow_mut().push((now, request.clone()));
            let mut outages = self.outages.iter();
            let outage = outages.find(|one| one.hits(&route) && one.time.contains(&now));
            let failure = outage.map(|outage| outage.failure);
            world.trace(format_args!("origin: {request} fails by {failure:?}"));
            let response = match outage.map(|outage| (outage.failure, outage.time.end)) {
                None => {
                    self.respond(world, &request, route, &mut stream).await?;
                    continue;
                }
                Some((Failure::Status(status), _)) => error(status),
                Some((Failure::RetryAfter(status, seconds), _)) => {
                    error(status).with("retry-after", seconds)
                }
                Some((Failure::QuotaSpent, _)) => error(403).with("x-ratelimit-remaining", 0),
                Some((Failure::GatewayNotice, _)) => error(200),
                Some((Failure::GraphqlError, _)) => Message::response(200)
                    .with_json(json!({"data": null, "errors": [{"message": "Internal error"}]})),
                Some((Failure::CutBody, _)) => {
                    let cut = error(200).with("content-length", 1000);
                    if request.method() == "HEAD" {
                        return Ok(());
                    }
                    return stream.write_all(&cut.encode()).await;
                }
                Some((Failure::Hang | Failure::Unreachable, end)) => {
                    sleep(end - now).await;
                    return Ok(());
                }
                Some((Failure::Close | Failure::Refuse, _)) => return Ok(()),
            };
            let has_body = request.method() != "HEAD";
            let bytes = response.encode();
            let end = bytes.len() - if has_body { 0 } else { response.body.len() };
            stream.write_all(&bytes[..end]).await?;
        }
    }

    /// Reads the resource before the delay, so that a change can overtake the response.
    async fn respond(
        &self,
        world: World,
        request: &Message,
        route: Route,
        stream: &mut BufReader<TcpStream>,
    ) -> io::Result<()> {
        if let Some(rejection) = self.api.rejection(request) {
            return stream.write_all(&narrow(request, rejection).encode()).await;
        }
        if route.is_write {
            self.change(world, route.resource, Fate::Present);
        }
        let (version, fate) = self.current(route.resource);
        let mut response = self.api.answer(request, version, fate);
        if !route.is_write {
            response = self.with_cache_headers(request, response, version);
        }
        if self.api.endpoints[route.resource.endpoint].issues_tickets {
            let ticket = request.header(REQUEST_ID).unwrap_or("refresh");
            response = response.with(TICKET, ticket);
        }
        if self.api.sets_cookie && request.header("cookie").is_none() {
            response = response.with("set-cookie", format!("backend={}", world.index(2)));
        }
        let response = narrow(request, response);
        let bytes = response.encode();
        let has_slow_body = self.api.endpoints[route.resource.endpoint].has_slow_body;
        let (early, late) = match response.body.len() / 2 {
            half if half > 0 && has_slow_body && !route.is_write => {
                bytes.split_at(bytes.len() - half)
            }
            _ => bytes.split_at(0),
        };
        stream.write_all(early).await?;
        let latency = route.latency.as_millis() as u64;
        world.pause(latency * 3 / 4..latency).await;
        stream.write_all(late).await
    }

    fn with_cache_headers(&self, request: &Message, answer: Message, version: usize) -> Message {
        let endpoint = &self.api.endpoints[self.api.route(request).resource.endpoint];
        let status = answer.status();
        // Equal tags of different tenants and pages expose a revalidation of the wrong entry.
        let etag = format!("\"{version}\"");
        let is_unchanged = status == 200 && request.header("if-none-match") == Some(etag.as_str());
        let mut response = match endpoint.validation {
            Validation::None => answer,
            Validation::Bare304 if is_unchanged => return Message::response(304),
            Validation::Html304 if is_unchanged => {
                Message::response(304).with("content-type", "text/html")
            }
            _ if is_unchanged => Message::response(304).with("etag", etag),
            _ if status == 200 => answer.with("etag", etag),
            _ => answer,
        };
        if let Some(control) = endpoint.cache_control
            && (status < 300 || endpoint.errors_have_lifetime)
        {
            response = response.with("cache-control", control);
        }
        if (300..400).contains(&status) {
            response = response.with("location", "/elsewhere");
        }
        if self.api.sends_vary {
            let tenant = self.api.tenant_header.unwrap_or("accept");
            response = response.with("vary", format!("{tenant}, {PAGE_TOKEN}"));
        }
        response
    }
}

fn error(status: u16) -> Message {
    Message::response(status).with_json(json!({"message": "Back soon"}))
}
