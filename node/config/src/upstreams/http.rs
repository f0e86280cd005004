//! Parses `http` upstreams.

use std::{
    os::unix::net::SocketAddr,
    path::{Path, PathBuf},
};

use holdfast_proto::input::expand_home;
use holdfast_upstream::{
    Pointer, Spec,
    http::{Endpoint, EndpointRegion, HttpSpec, Unframed, Verb, is_valid_host},
    template::{BodyTemplate, ProxyUrl, TextTemplate, UrlTemplate},
};
use http::{HeaderName, StatusCode};
use url::Host;

use super::{Kind, UpstreamContext, auth::auth};
use crate::{
    fields::{Fields, Located, SectionKeys, text},
    secrets::{DeclaredSecrets, check_secrets},
    tls,
};

pub(super) const KIND: Kind = Kind {
    name: "http",
    keys: &HTTP,
    needs: "http: {url: …}",
    has_batches: false,
    read,
};
pub(crate) const HTTP: SectionKeys = SectionKeys::new(&[
    "url",
    "endpoints",
    "unix",
    "proxy",
    "method",
    "headers",
    "auth",
    "body",
    "pointer",
    "select",
    "fail_if",
    "accept_status",
    "unframed",
    "redirects",
    "tls",
]);
pub(crate) const ENDPOINT: SectionKeys = SectionKeys::new(&["url", "region"]);
const HEADERS_MAX: usize = 64;
/// Each pointer is a pass over the body.
const FAIL_IF_MAX: usize = 16;

fn read(mut http: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    let endpoints = endpoints(&mut http, context);
    let socket = socket(&mut http, endpoints.as_ref().map_or(0, Vec::len));
    if socket.is_some() && http.has("proxy") {
        let place = http.place_of("proxy");
        http.report(&place, "proxy", "cannot be combined with `unix`");
    }
    let proxy = proxy(&mut http, context.secrets);
    let tls = tls::files(&mut http.section("tls", &tls::UPSTREAM));
    let headers_place = http.place_of("headers");
    let headers = headers(&mut http, "headers", context.secrets);
    let host = headers
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("host"));
    if host.is_some_and(|(_, value)| !is_valid_host(value)) {
        let reason = format!(
            "`{}`: expected `name` or `name:port`, without placeholders",
            http.full("headers.host")
        );
        http.problems.add(&headers_place, reason);
    }
    let auth_place = http.place_of("auth");
    let auth = auth(&mut http, context.secrets, &tls);
    let has_header = |(name, _): &(String, _)| name.eq_ignore_ascii_case("authorization");
    if auth.is_some() && headers.iter().any(has_header) {
        let reason =
            "sets the `authorization` header, which is also in `headers`; remove one of them";
        http.report(&auth_place, "auth", reason);
    }
    let verb = verb(&mut http, &headers, context.secrets);
    let pointer = http.parsed("pointer", str::parse::<Pointer>);
    let (select, accept_status) = (names(&mut http, "select"), accept_status(&mut http));
    let choices = [("refuse", Unframed::Refuse), ("allow", Unframed::Allow)];
    let unframed = http.choice("unframed", &choices);
    let redirects = redirects(&mut http);
    let fail_if = fail_if(&mut http);
    Some(Spec::Http(Box::new(HttpSpec {
        kind: KIND.name,
        endpoints: endpoints?,
        proxy,
        verb,
        headers,
        auth,
        pointer: pointer.map(|set| set.value),
        select,
        fail_if,
        accept_status,
        unframed: unframed.unwrap_or(Unframed::Allow),
        redirects,
        socket,
        tls,
        bounds: context.bounds,
    })))
}

pub(super) fn proxy(fields: &mut Fields<'_>, secrets: &DeclaredSecrets) -> Option<ProxyUrl> {
    let Located { value, place } = fields.parsed("proxy", ProxyUrl::parse)?;
    let named = value.password_secret.as_deref().into_iter();
    check_secrets(fields, "proxy", &place, named, secrets);
    Some(value)
}

fn url_template(
    fields: &mut Fields<'_>,
    secrets: &DeclaredSecrets,
) -> Option<Located<UrlTemplate>> {
    let url = fields.parsed("url", UrlTemplate::parse)?;
    check_secrets(fields, "url", &url.place, url.value.secrets(), secrets);
    Some(url)
}

/// Returns the endpoints in the order to try them, those in this node's region first.
fn endpoints(http: &mut Fields<'_>, context: &UpstreamContext<'_>) -> Option<Vec<Endpoint>> {
    let (place, upstream, region) = (&context.place, context.upstream, context.region);
    let (had_url, endpoints) = (http.has("url"), http.list("endpoints"));
    let url = url_template(http, context.secrets);
    if had_url && !endpoints.is_empty() {
        let reason = format!(
            "upstream `{upstream}` has both `url` and `endpoints`; move the URL into `endpoints`"
        );
        http.problems.add(place, reason);
    } else if !had_url && endpoints.is_empty() {
        let reason = format!("upstream `{upstream}` has no `url`");
        http.problems.add(place, reason);
    }
    if had_url {
        return Some(vec![url?.value.into()]);
    }
    let name = http.full("endpoints");
    let mut urls = Vec::new();
    for (number, tree) in endpoints.into_iter().enumerate() {
        let full = format!("{name}[{number}]");
        let mut endpoint = Fields::open(full, tree, &ENDPOINT, http.problems);
        if endpoint.is_section && !endpoint.has("url") {
            endpoint.report(&endpoint.place, "url", "is missing");
        }
        let region = endpoint.text("region").map(|name| EndpointRegion {
            is_local: name.value == region,
            name: name.value,
        });
        if let Some(url) = url_template(&mut endpoint, context.secrets) {
            urls.push(Endpoint {
                url: url.value,
                region,
            });
        }
    }
    urls.sort_by_key(|url| url.region.as_ref().is_none_or(|region| !region.is_local));
    Some(urls)
}

fn socket(http: &mut Fields<'_>, urls: usize) -> Option<PathBuf> {
    let parse = |path: &str| {
        let path = expand_home(Path::new(path));
        if !path.is_absolute() {
            return Err("expected the absolute path of a socket".to_owned());
        }
        // Its length is bounded, too.
        SocketAddr::from_pathname(&path).map_err(|error| error.to_string())?;
        Ok(path)
    };
    let socket = http.parsed("unix", parse)?;
    if urls > 1 {
        let reason =
            "sends all requests to one socket and cannot be combined with more than one URL";
        http.report(&socket.place, "unix", reason);
    }
    Some(socket.value)
}

fn verb(
    http: &mut Fields<'_>,
    headers: &[(String, TextTemplate)],
    secrets: &DeclaredSecrets,
) -> Verb {
    type Sending = fn(BodyTemplate) -> Verb;
    let verbs = [
        ("GET", None),
        ("POST", Some(Verb::Post as Sending)),
        ("PUT", Some(Verb::Put)),
    ];
    let place = http.value_place("body");
    let is_get = !http.has("method") || http.peek_text("method") == Some("GET");
    let sending = http.choice("method", &verbs).flatten();
    if http.has("body") && is_get {
        let reason = "needs `method: POST` or `PUT`: a GET request has no body";
        http.report(&place, "body", reason);
        http.take("body");
    }
    let body = body(http, headers, secrets).unwrap_or_default();
    sending.map_or(Verb::Get, |sending| sending(body))
}

fn body(
    http: &mut Fields<'_>,
    headers: &[(String, TextTemplate)],
    secrets: &DeclaredSecrets,
) -> Option<BodyTemplate> {
    let Located { value, place } = http.text("body")?;
    let mut named = headers.iter();
    let content_type = named.find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    let Some(content_type) = content_type.and_then(|(_, template)| template.literal()) else {
        let reason = "needs a `content-type` header without placeholders, which determines how the body's placeholders are escaped";
        http.report(&place, "body", reason);
        return None;
    };
    let body = BodyTemplate::parse(&value, content_type);
    let body = http.problems.check(&place, &http.full("body"), body)?;
    check_secrets(http, "body", &place, body.secrets(), secrets);
    Some(body)
}

pub(super) fn headers(
    fields: &mut Fields<'_>,
    setting: &str,
    secrets: &DeclaredSecrets,
) -> Vec<(String, TextTemplate)> {
    let Some(tree) = fields.take(setting) else {
        return Vec::new();
    };
    let (section, problems) = (fields.full(setting), fields.problems);
    let place = tree.place.clone();
    let mut headers: Vec<(String, TextTemplate)> = Vec::new();
    for (key, tree) in Fields::open_any(section.clone(), tree, problems).rest() {
        if HeaderName::from_bytes(key.name.as_bytes()).is_err() {
            let reason = format!("`{}` is not a valid header name", key.name);
            problems.add(&key.place, reason);
            continue;
        }
        if headers
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case(&key.name))
        {
            problems.add(&key.place, format!("duplicate header `{}`", key.name));
        }
        let name = format!("{section}.{}", key.name);
        let Some(value) = text(tree, &name, problems) else {
            continue;
        };
        match TextTemplate::parse(&value.value) {
            Ok(template) => {
                let header = format!("{setting}.{}", key.name);
                check_secrets(fields, &header, &value.place, template.secrets(), secrets);
                headers.push((key.name, template));
            }
            Err(reason) => problems.add(&value.place, format!("`{name}`: {reason}")),
        }
    }
    if headers.len() > HEADERS_MAX {
        let reason = format!("`{section}` has more than {HEADERS_MAX} headers");
        problems.add(&place, reason);
    }
    headers
}

/// Reads a list of distinct JSON field names.
pub(super) fn names(section: &mut Fields<'_>, key: &str) -> Vec<String> {
    let mut select = Vec::new();
    for Located { value, place } in section.texts(key) {
        if select.contains(&value) {
            section.report(&place, key, &format!("lists field `{value}` twice"));
        }
        select.push(value);
    }
    select
}

fn fail_if(http: &mut Fields<'_>) -> Option<Vec<Pointer>> {
    if !http.has("fail_if") {
        return None;
    }
    let (name, list_place) = (http.full("fail_if"), http.place_of("fail_if"));
    let mut pointers = Vec::new();
    for Located { value, place } in http.texts("fail_if") {
        match value.parse::<Pointer>() {
            Ok(pointer) => pointers.push(pointer),
            Err(reason) => http
                .problems
                .add(&place, format!("`{name}`: `{value}`: {reason}")),
        }
    }
    if pointers.len() > FAIL_IF_MAX {
        let reason = format!(
            "has {} pointers; list at most {FAIL_IF_MAX}",
            pointers.len()
        );
        http.report(&list_place, "fail_if", &reason);
    }
    Some(pointers)
}

fn accept_status(http: &mut Fields<'_>) -> Vec<StatusCode> {
    let name = http.full("accept_status");
    if !http.has("accept_status") {
        return HttpSpec::ACCEPT_STATUS.to_vec();
    }
    let place = http.place_of("accept_status");
    let mut accepted = Vec::new();
    for Located { value, place } in http.integers("accept_status", 200..=299) {
        let status = u16::try_from(value)
            .ok()
            .and_then(|status| StatusCode::from_u16(status).ok());
        match status {
            Some(StatusCode::PARTIAL_CONTENT) => {
                let reason =
                    format!("`{name}`: 206 is a partial response and cannot be cached; remove it");
                http.problems.add(&place, reason);
            }
            Some(status) if !accepted.contains(&status) => accepted.push(status),
            _ => http.report(&place, "accept_status", &format!("lists {value} twice")),
        }
    }
    if accepted.is_empty() {
        let reason = "is empty, so every response would be rejected; list at least one status";
        http.report(&place, "accept_status", reason);
    }
    accepted
}

fn redirects(http: &mut Fields<'_>) -> Vec<Host> {
    let name = http.full("redirects");
    let mut hosts = Vec::new();
    for Located { value, place } in http.texts("redirects") {
        let host = Host::parse(&value).ok().filter(|host| {
            // What a url would have around it is told apart from a name.
            !matches!(host, Host::Domain(name) if name.is_empty() || name.contains('*'))
        });
        match host {
            Some(host) if !hosts.contains(&host) => hosts.push(host),
            Some(_) => http.report(&place, "redirects", &format!("lists `{value}` twice")),
            None => http.problems.add(
                &place,
                format!(
                    "`{name}`: `{value}` is not a host name; expected only a name, such as `cdn.example.com`"
                ),
            ),
        }
    }
    hosts
}
