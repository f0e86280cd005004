//! Clients with random habits, and the record of their requests.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt, io,
    rc::Rc,
    time::Duration,
};

use futures::future::join_all;
use serde_json::json;
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    task::spawn_local,
    time::timeout,
};

use super::{
    CLIENTS, ORIGIN, PORT,
    api::{Api, Style, UPSTREAM_KEY},
    model::{BAD_HEADER, BYTE_RANGE, PAGE_TOKEN, REQUEST_ID, Route},
    origin::Origin,
    wire::Message,
};
use crate::{
    machine::Machine,
    world::{Moment, NodeId, World},
};

/// Far longer than the slowest endpoint takes.
const PATIENCE: Duration = Duration::from_secs(20);
const BURST: u64 = 80;

pub(super) struct Exchange {
    /// The request's ID, which `request` leaves out.
    pub(super) id: u64,
    /// As the client would send it to the origin.
    pub(super) request: Message,
    pub(super) route: Route,
    pub(super) node: NodeId,
    pub(super) start: Moment,
    pub(super) end: Moment,
    pub(super) response: io::Result<Message>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Habit {
    /// Reads anything, and sometimes writes.
    Browses,
    /// Reads the same resources of every endpoint, too rarely to keep them fresh.
    RunsJob,
    /// Writes one resource, faster than a slow endpoint can be read.
    WritesSteadily,
    /// Reads what the jobs read, with a header that the API rejects.
    SendsBadRequests,
    /// Reads more resources at once than the default `max_concurrent` allows.
    Bursts,
}

/// What a client asks for when it reads an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Whole,
    Head,
    Range,
    /// The item, unless it still has the last `ETag` that the client has seen.
    Conditional,
}

struct Client {
    world: World,
    origin: Rc<Origin>,
    is_direct: bool,
    habit: Habit,
    form: Form,
    /// By target.
    etags: RefCell<BTreeMap<String, String>>,
    last_id: Rc<Cell<u64>>,
    credential: Option<&'static str>,
    tenant: u64,
    favourite_endpoint: usize,
    has_cookie_jar: bool,
    cookie: RefCell<Option<String>>,
    history: RefCell<Vec<Exchange>>,
}

/// Runs clients until the run ends, and returns their requests in the order of their start. The number
/// of browsing clients is one of `browsers`.
pub(super) async fn run(
    world: World,
    origin: &Rc<Origin>,
    browsers: &[usize],
    is_direct: bool,
) -> Vec<Exchange> {
    let api = &origin.api;
    let mut habits = vec![Habit::Browses; world.pick(browsers)];
    habits.extend([Habit::RunsJob; 2]);
    habits.extend(world.chance(0.3).then_some(Habit::WritesSteadily));
    habits.extend(world.chance(0.3).then_some(Habit::SendsBadRequests));
    habits.extend(world.chance(0.15).then_some(Habit::Bursts));
    let last_id = Rc::new(Cell::new(0));
    let forms = [Form::Head, Form::Range, Form::Conditional];
    world.trace(format_args!("clients: {habits:?}"));
    let clients = habits.into_iter().map(|habit| Client {
        world,
        origin: origin.clone(),
        is_direct,
        habit,
        form: if world.chance(0.3) {
            world.pick(&forms)
        } else {
            Form::Whole
        },
        etags: RefCell::default(),
        last_id: last_id.clone(),
        credential: (!api.credentials.is_empty()).then(|| world.pick(api.credentials)),
        tenant: world.range(0..api.tenants()),
        favourite_endpoint: world.index(api.endpoints.len()),
        has_cookie_jar: world.chance(0.6),
        cookie: RefCell::default(),
        history: RefCell::default(),
    });
    let histories = join_all(clients.map(|client| Rc::new(client).run())).await;
    let mut history = Vec::from_iter(histories.into_iter().flatten());
    history.sort_by_key(|exchange| exchange.start);
    history
}

impl Client {
    /// Starts each visit on time, so that an origin that hangs does not lower the load.
    async fn run(self: Rc<Self>) -> Vec<Exchange> {
        let pauses = match self.habit {
            Habit::Browses => 1..self.world.pick(&[400, 1_000, 2_000]),
            Habit::RunsJob => 6_000..14_000,
            Habit::WritesSteadily => 100..400,
            Habit::SendsBadRequests => 500..2_500,
            Habit::Bursts => 20_000..40_000,
        };
        let mut visits = Vec::new();
        while self.world.is_running() {
            visits.push(spawn_local(self.clone().visit()));
            self.world.pause(pauses.clone()).await;
        }
        join_all(visits).await;
        self.history.take()
    }

    async fn visit(self: Rc<Self>) {
        let (world, endpoints) = (self.world, &self.api().endpoints);
        match self.habit {
            Habit::Browses => {
                let endpoint = world.index(endpoints.len());
                let id = world.range(0..endpoints[endpoint].ids);
                if world.chance(0.08) {
                    self.write(endpoint, id).await;
                }
                let view = world.pick(&[0, 0, 1, 2]);
                let at_once = if endpoints[endpoint].issues_tickets {
                    world.pick(&[1, 1, 8])
                } else {
                    1
                };
                join_all((0..at_once).map(|_| self.read(endpoint, id, view))).await;
            }
            Habit::RunsJob | Habit::SendsBadRequests => {
                for (index, endpoint) in endpoints.iter().enumerate() {
                    for id in 0..endpoint.ids.min(3) {
                        self.read(index, id, 0).await;
                    }
                }
            }
            Habit::Bursts => {
                join_all((0..BURST).map(|id| self.read(self.favourite_endpoint, id, 0))).await;
            }
            Habit::WritesSteadily => self.write(self.favourite_endpoint, 0).await,
        }
    }

    /// `view` selects a page, or another form of an item.
    async fn read(&self, index: usize, id: u64, view: u64) {
        let endpoint = &self.api().endpoints[index];
        let path = format!("/{}/{id}", endpoint.name);
        let get = |query: &str| Message::request("GET", &format!("{path}{query}"));
        let mut request = match endpoint.style {
            Style::Graphql => {
                let query = format!("{{ node(id: {id}) {{ name }} }}");
                Message::request("POST", "/graphql").with_json(json!({"query": query}))
            }
            Style::PersistedGraphql => {
                Message::request("GET", &format!("/graphql?variables={id}&extensions=hash"))
            }
            _ if view == 0 => get(""),
            Style::WatchedItems if view == 2 => {
                get(&format!("?wait=long&after={}", self.world.index(50)))
            }
            Style::Items | Style::WatchedItems => get("?fields=name"),
            Style::ListByQuery => get(&format!("?page={view}")),
            Style::ListByToken => get("").with(PAGE_TOKEN, view),
            Style::ListByRange => get("").with("range", format!("items={view}0-{view}9")),
        };
        if matches!(endpoint.style, Style::Items | Style::ListByQuery) {
            let etag = self.etags.borrow().get(request.target()).cloned();
            request = match (self.form, etag) {
                (Form::Head, _) => Message::request("HEAD", request.target()),
                (Form::Range, _) => request.with("range", BYTE_RANGE),
                (Form::Conditional, Some(etag)) => request.with("if-none-match", etag),
                _ => request,
            };
        }
        if self.habit == Habit::SendsBadRequests {
            request = request.with(BAD_HEADER, "on");
        }
        if self.send(request).await.contains("PersistedQueryNotFound") {
            // To a proxy, the request that registers the hash again is a write.
            self.write(index, id).await;
        }
    }

    async fn write(&self, index: usize, id: u64) {
        let endpoint = &self.api().endpoints[index];
        let request = if endpoint.style.is_graphql() {
            let mutation = format!("mutation {{ rename(id: {id}) }}");
            Message::request("POST", "/graphql").with_json(json!({"query": mutation}))
        } else {
            let method = if endpoint.style.is_list() {
                "POST"
            } else {
                "PUT"
            };
            let query = self.world.pick(&["", "", "?notify=false"]);
            let target = format!("/{}/{id}{query}", endpoint.name);
            Message::request(method, &target).with_json(json!({}))
        };
        self.send(request).await;
    }

    /// Records the exchange, and returns the response's body.
    async fn send(&self, mut request: Message) -> String {
        let world = self.world;
        if !world.is_running() {
            return String::new();
        }
        if let Some(name) = self.api().tenant_header {
            request = request.with(name, format!("tenant-{}", self.tenant));
        }
        if let Some(credential) = self.credential {
            request = request.with("authorization", credential);
        }
        if let Some(cookie) = &*self.cookie.borrow() {
            request = request.with("cookie", cookie);
        }
        let (node, start) = (world.any_node(), world.now());
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        let sent = request.clone().with(REQUEST_ID, id);
        let response = timeout(PATIENCE, self.call(node, sent)).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let received = response.as_ref().ok();
        if let Some(cookie) = received.and_then(|response| response.header("set-cookie"))
            && self.has_cookie_jar
        {
            self.cookie.replace(Some(cookie.into()));
        }
        if let Some(etag) = received.and_then(|response| response.header("etag")) {
            self.etags
                .borrow_mut()
                .insert(request.target().into(), etag.into());
        }
        let body = received.map(|response| response.body.clone());
        let exchange = Exchange {
            id,
            route: self.api().route(&request),
            request,
            node,
            start,
            end: world.now(),
            response,
        };
        world.trace(&exchange);
        self.history.borrow_mut().push(exchange);
        body.unwrap_or_default()
    }

    async fn call(&self, node: NodeId, mut request: Message) -> io::Result<Message> {
        if !self.is_direct && self.credential == Some(UPSTREAM_KEY) {
            request.headers.remove("authorization");
        }
        let address = Machine::address(if self.is_direct { ORIGIN } else { node }, PORT);
        let connecting = self.world.network().connect(CLIENTS, address.to_string());
        let mut stream = BufReader::new(connecting.await?);
        stream.write_all(&request.encode()).await?;
        if request.method() == "HEAD" {
            Message::read_head(&mut stream).await
        } else {
            Message::read(&mut stream).await
        }
    }

    fn api(&self) -> &Api {
        &self.origin.api
    }
}

impl Exchange {
    pub(super) fn has_cache_status(&self, parameter: &str) -> bool {
        let response = self.response.as_ref().ok();
        let status = response.and_then(|response| response.header("cache-status"));
        status.is_some_and(|status| status.contains(parameter))
    }

    pub(super) fn duration(&self) -> Duration {
        self.end.time - self.start.time
    }
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            id, node, request, ..
        } = self;
        write!(
            f,
            "{}..{} #{id} n{node} {request} -> ",
            self.start, self.end
        )?;
        match &self.response {
            Ok(response) => write!(f, "{response}"),
            Err(error) => write!(f, "{error}"),
        }
    }
}
