//! The API's answer, as a pure function of a request and a version of its resource. The origin sends
//! it, and the checks compare each response with it.

use std::time::Duration;

use serde_json::json;

use super::{
    api::{Api, Fate, LARGE_BODY_BYTES, UPSTREAM_KEY},
    wire::Message,
};

pub(super) const PAGE_TOKEN: &str = "x-continuation-token";
/// Identifies one request of a client.
pub(super) const REQUEST_ID: &str = "x-request-id";
/// Repeats the ID of the request for which a ticket was made.
pub(super) const TICKET: &str = "x-ticket";
/// The only range of bytes that clients ask for.
pub(super) const BYTE_RANGE: &str = "bytes=0-15";
/// Repeats the label of the body, for the responses that lack it.
const LABEL: &str = "x-label";
/// The API rejects every request with this header.
pub(super) const BAD_HEADER: &str = "x-obsolete-option";
/// The longest time for which a blocking query waits.
const POLL_TIME: Duration = Duration::from_secs(7);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Resource {
    pub(super) endpoint: usize,
    pub(super) id: u64,
    pub(super) tenant: u64,
}

/// The target of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Route {
    pub(super) resource: Resource,
    pub(super) credential: Option<&'static str>,
    pub(super) is_write: bool,
    /// The longest time that a healthy origin takes.
    pub(super) latency: Duration,
}

impl Api {
    pub(super) fn route(&self, request: &Message) -> Route {
        let target = request.target();
        let is_named = |name: &str| target[1..].starts_with(name);
        let endpoint = self.endpoints.iter().position(|one| is_named(one.name));
        let endpoint = endpoint.expect("clients request only the API's endpoints");
        let tenant = self.tenant_header.and_then(|name| request.header(name));
        let is_sent = |known: &&str| request.header("authorization") == Some(*known);
        let is_write =
            !matches!(request.method(), "GET" | "HEAD") && !request.body.contains("{ node");
        let latency = self.endpoints[endpoint].latency;
        Route {
            resource: Resource {
                endpoint,
                id: first_number(&format!("{target} {}", request.body)),
                tenant: tenant.map_or(0, first_number),
            },
            credential: self.credentials.iter().copied().find(is_sent),
            is_write,
            latency: if is_write {
                latency.min(Duration::from_millis(100))
            } else if target.contains("wait=") {
                POLL_TIME
            } else {
                latency
            },
        }
    }

    /// Returns the response to a request that is at fault, whatever the state of its resource.
    pub(super) fn rejection(&self, request: &Message) -> Option<Message> {
        if !self.credentials.is_empty() && self.route(request).credential.is_none() {
            return Some(Message::response(401).with_json(json!({"error": "no key"})));
        }
        let bad_request = || Message::response(400).with_json(json!({"error": "bad option"}));
        request.header(BAD_HEADER).map(|_| bad_request())
    }

    /// Returns the status and the body, which names everything that selected it.
    pub(super) fn answer(&self, request: &Message, version: usize, fate: Fate) -> Message {
        let route = self.route(request);
        let Resource { id, tenant, .. } = route.resource;
        let range = request.header("range").filter(|range| *range != BYTE_RANGE);
        let label = format!(
            "resource={}:{}:{id} page={} tenant={tenant} caller={} version={version} .",
            request.method().replace("HEAD", "GET"),
            request.target(),
            range.or(request.header(PAGE_TOKEN)).unwrap_or("none"),
            route.credential.unwrap_or("none").replace(' ', ":"),
        );
        let (status, mut body) = match fate {
            Fate::Present if range.is_some() => (206, json!({"data": label})),
            Fate::Present => (200, json!({"data": {"node": label}})),
            Fate::Status(status) => (status, json!({"error": label})),
            Fate::GraphqlNotFound => {
                let error = json!({"type": "NOT_FOUND", "message": label});
                (200, json!({"data": {"node": null}, "errors": [error]}))
            }
            Fate::HashForgotten => {
                let details = json!({"code": "PERSISTED_QUERY_NOT_FOUND", "about": label});
                let error = json!({"message": "PersistedQueryNotFound", "extensions": details});
                (200, json!({"errors": [error]}))
            }
        };
        if self.is_large(&route) && fate == Fate::Present {
            body["padding"] = ".".repeat(LARGE_BODY_BYTES).into();
        }
        Message::response(status).with_json(body).with(LABEL, label)
    }

    pub(super) fn is_large(&self, route: &Route) -> bool {
        !route.is_write && self.endpoints[route.resource.endpoint].has_large_body
    }
}

/// Returns the part of a whole response that a HEAD or a range of bytes asks for.
pub(super) fn narrow(request: &Message, mut response: Message) -> Message {
    if request.header("range") == Some(BYTE_RANGE) && response.status() == 200 {
        let range = format!("{}/{}", BYTE_RANGE.replace('=', " "), response.body.len());
        let mut part = Message::response(206);
        part.headers = response.headers;
        response = part
            .with_json(&response.body[..16])
            .with("content-range", range);
    }
    if request.method() == "HEAD" {
        response.body.clear();
    }
    response
}

impl Route {
    /// Returns true unless the caller has a credential of its own.
    pub(super) fn is_shared(&self) -> bool {
        self.credential.is_none_or(|key| key == UPSTREAM_KEY)
    }
}

/// Returns one part of the label of an answer, such as `tenant`.
pub(super) fn label_part<'a>(answer: &'a Message, name: &str) -> Option<&'a str> {
    let (_, rest) = answer.header(LABEL)?.split_once(&format!("{name}="))?;
    rest.split(' ').next()
}

fn first_number(text: &str) -> u64 {
    let mut parts = text.split(|character: char| !character.is_ascii_digit());
    parts.find_map(|part| part.parse().ok()).unwrap_or(0)
}
