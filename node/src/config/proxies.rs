//! Parses `proxies`, the listeners that put the cache in front of an HTTP upstream.

use std::{net::SocketAddr, sync::Arc};

use http::{HeaderName, StatusCode, header};

use super::{
    Listen,
    error::{Place, Problems},
    fields::{Fields, SectionKeys, check_name},
    policies::find_upstream,
    sections::collide,
    tree::{Key, Tree},
    upstreams::{DeclaredUpstreams, needed},
};
use crate::{
    policy::{
        ConfigVersion, Policy,
        glob::Glob,
        proxy::{Patterns, ProxySettings},
    },
    request::auth::Access,
    upstream::{
        Spec,
        http::{
            HttpSpec, Verb,
            auth::{AuthSpec, hawk::ResponseSigning},
            reverse::{Fallback, fields::is_shared},
        },
        template::UrlTemplate,
    },
};

pub(super) const PROXY: SectionKeys = SectionKeys::new(&[
    "listen",
    "upstream",
    "allow_writes",
    "credential_headers",
    "credential_parameters",
    "vary_headers",
    "drop_headers",
    "fallback",
    "per_caller",
    "graphql",
    "post_reads",
    "ignore_parameters",
    "bypass",
    "withdraw_on",
]);

const FALLBACKS: &[(&str, Fallback)] = &[
    ("none", Fallback::None),
    ("public", Fallback::Public),
    ("all", Fallback::All),
];

/// Requests and fetches search the list.
const PROXIES_MAX: usize = 64;

/// Parses the section. `may_be_public` says whether the client port could listen beyond loopback.
pub(super) fn proxies(
    tree: Option<Tree>,
    version: ConfigVersion,
    listen: &Listen,
    may_be_public: bool,
    access: &Access,
    upstreams: &DeclaredUpstreams,
    problems: &Problems,
) -> Vec<ProxySettings> {
    let Some(tree) = tree else { return Vec::new() };
    let mut taken = vec![listen.client, listen.peer, listen.admin];
    taken.extend(listen.resp);
    let mut proxies = Vec::new();
    for (Key { name, place }, tree) in Fields::open_any("proxies", tree, problems).rest() {
        if let Err(reason) = check_name(&name) {
            problems.add(&place, reason);
            continue;
        }
        if proxies.len() == PROXIES_MAX {
            problems.add(&place, format!("there are more than {PROXIES_MAX} proxies"));
            break;
        }
        if let Some(grant) = access
            .patterns()
            .into_iter()
            .find(|grant| is_open_to_queries(grant, &name))
        {
            let reason = format!(
                "the grant `{grant}` would open other URLs of the proxy `{name}`, because a query can supply the text after its `*`; end the grant with its first `*`, or give it a prefix other than `{name}/`"
            );
            problems.add(&place, reason);
        }
        let mut fields = Fields::open(format!("proxies.{name}"), tree, &PROXY, problems);
        let listen = needed(&mut fields, "listen", |text| {
            address(text, &taken, may_be_public)
        });
        taken.extend(listen);
        let upstream = needed(&mut fields, "upstream", |name| upstream(name, upstreams));
        // The other settings are checked even if these are wrong.
        let is_complete = listen.is_some() && upstream.is_some();
        let parameters = fields.texts("credential_parameters").into_iter();
        let statuses = fields.integers("withdraw_on", 300..=599).into_iter();
        let upstream = upstream.unwrap_or_default();
        let credential_headers = header_names(&mut fields, "credential_headers", |_| None);
        let proxy = ProxySettings {
            name: name.into(),
            version,
            listen: listen.unwrap_or(([127, 0, 0, 1], 0).into()),
            limits: upstreams.explicit_limits(&upstream),
            upstream,
            allows_writes: fields.boolean("allow_writes").unwrap_or(false),
            vary_headers: header_names(&mut fields, "vary_headers", |name| {
                why_not_varied(name, &credential_headers)
            }),
            credential_headers,
            credential_parameters: parameters.map(|name| name.value).collect(),
            drop_headers: header_names(&mut fields, "drop_headers", |_| None),
            fallback: fields.choice("fallback", FALLBACKS).unwrap_or_default(),
            is_per_caller: fields.boolean("per_caller").unwrap_or(false),
            graphql: patterns(&mut fields, "graphql", path_pattern),
            post_reads: patterns(&mut fields, "post_reads", path_pattern),
            ignore_parameters: patterns(&mut fields, "ignore_parameters", pattern),
            bypass: patterns(&mut fields, "bypass", path_pattern),
            withdraw_on: statuses
                .filter_map(|it| StatusCode::from_u16(it.value.try_into().ok()?).ok())
                .collect(),
        };
        proxies.extend(is_complete.then_some(proxy));
    }
    // Their order in the file must not change the hash of the policies.
    proxies.sort_by(|one, other| one.name.cmp(&other.name));
    proxies
}

/// Gives the keys of a proxy that none of its policies match a policy of the defaults. Reports any other
/// policy that would take such keys first.
pub(super) fn add_default_policy<T>(
    proxy: &ProxySettings,
    (defaults, settings): (&Policy, T),
    policies: &mut Vec<(Policy, Place, T)>,
    problems: &Problems,
) {
    let (name, upstream) = (&proxy.name, &proxy.upstream);
    let prefix = format!("{name}/");
    let Ok(pattern) = Glob::parse(&format!("{prefix}*")) else {
        return;
    };
    let is_within = |policy: &Policy| proxy.owns(&policy.pattern.literal_prefix());
    let overlaps = |policy: &Policy| {
        let start = policy.pattern.literal_prefix();
        let has_wildcard = start != policy.pattern.as_str().as_bytes();
        is_within(policy) || (has_wildcard && prefix.as_bytes().starts_with(&start))
    };
    let last = policies.iter().rposition(|(policy, ..)| {
        is_within(policy) || (overlaps(policy) && policy.upstream == *upstream)
    });
    let position = last.map_or(0, |last| last + 1);
    for (policy, place, _) in &policies[..position] {
        if overlaps(policy) && policy.upstream != *upstream {
            let remedy = if is_within(policy) {
                "rename the proxy"
            } else {
                "move it below the proxy's policies"
            };
            let reason = format!(
                "`{}` matches keys of the proxy `{name}`; give it `upstream: {upstream}`, or {remedy}",
                policy.pattern
            );
            problems.add(place, reason);
        }
    }
    let policy = Policy {
        pattern,
        upstream: upstream.clone(),
        retry_base: Some(defaults.retry_base()),
        ..defaults.clone()
    };
    policies.insert(position, (policy, Place::Default("proxies"), settings));
}

/// Returns true for a grant such as `api/*/avatar`, which also matches `api/secrets?x=/avatar`.
fn is_open_to_queries(grant: &Glob, proxy: &str) -> bool {
    let (start, prefix) = (grant.literal_prefix(), format!("{proxy}/").into_bytes());
    let text = grant.as_str();
    let final_stars = usize::from(text.ends_with('*') && !text.ends_with("\\*"));
    (start.starts_with(&prefix) || prefix.starts_with(&start))
        && !start.contains(&b'?')
        && grant.stars() > final_stars
}

fn address(text: &str, taken: &[SocketAddr], may_be_public: bool) -> Result<SocketAddr, String> {
    let address: SocketAddr = text.parse().map_err(|_| {
        format!("`{text}` is not an IP address and a port: write it like `127.0.0.1:8080`")
    })?;
    if !address.ip().to_canonical().is_loopback() && !may_be_public {
        return Err(format!(
            "{address} is not on loopback, which needs `tls.client` and `auth`; to run without this protection, set `security: {{insecure: true}}`"
        ));
    }
    if taken.iter().any(|other| collide(address, *other)) {
        return Err(format!("another listener has the port {}", address.port()));
    }
    Ok(address)
}

fn upstream(name: &str, upstreams: &DeclaredUpstreams) -> Result<Arc<str>, String> {
    match upstreams.get(name).and_then(|(_, spec)| spec) {
        Some(Spec::Http(http)) if http.kind == "http" => match unfit_setting(http) {
            Some(setting) => Err(format!(
                "upstream `{name}` has {setting}, but a proxy relays requests and responses unchanged; remove that, or declare another upstream"
            )),
            None => Ok(name.into()),
        },
        Some(_) => Err(format!("upstream `{name}` is not of the kind `http`")),
        None => find_upstream(name, upstreams),
    }
}

/// Returns a setting that a proxy would have to ignore.
fn unfit_setting(http: &HttpSpec) -> Option<&'static str> {
    let has_placeholder = http.urls.iter().any(UrlTemplate::depends_on_key)
        || http.headers.iter().any(|(_, value)| value.depends_on_key());
    let sets_coding = http
        .headers
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case("accept-encoding"));
    let verifies = matches!(&http.auth, Some(AuthSpec::Hawk(hawk)) if matches!(hawk.answers, ResponseSigning::Signed));
    let settings = [
        (has_placeholder, "a placeholder for the key"),
        (sets_coding, "an `accept-encoding` header"),
        (http.verb != Verb::Get, "a `method`"),
        (http.pointer.is_some(), "a `pointer`"),
        (!http.select.is_empty(), "`select`"),
        (
            http.accept_status != HttpSpec::ACCEPT_STATUS,
            "`accept_status`",
        ),
        (!http.redirects.is_empty(), "`redirects`"),
        (verifies, "`hawk.verify`"),
    ];
    settings
        .into_iter()
        .find_map(|(is_set, name)| is_set.then_some(name))
}

/// Parses a list of header names. `objection` says why a name does not belong in it.
fn header_names(
    fields: &mut Fields<'_>,
    key: &str,
    objection: impl Fn(&HeaderName) -> Option<&'static str>,
) -> Vec<HeaderName> {
    let mut names = Vec::new();
    for text in fields.texts(key) {
        let name = HeaderName::try_from(&text.value).map_err(|_| "is not a header name");
        match name.and_then(|name| objection(&name).map_or(Ok(name), Err)) {
            Ok(name) => names.push(name),
            Err(why) => {
                let reason = format!("contains `{}`, which {why}", text.value);
                fields.report(&text.place, key, &reason);
            }
        }
    }
    names
}

fn why_not_varied(name: &HeaderName, credential_headers: &[HeaderName]) -> Option<&'static str> {
    if name == "all" || name.as_str().contains('*') {
        Some("names no single header; list each header by its name")
    } else if [header::AUTHORIZATION, header::COOKIE].contains(name)
        || credential_headers.contains(name)
    {
        Some("holds a credential and must not be stored; use `per_caller: true` instead")
    } else if name == header::ACCEPT_ENCODING {
        Some("already selects among compressed responses; remove it")
    } else if !is_shared(name) {
        Some("no fetch sends to the origin; remove it")
    } else {
        None
    }
}

fn patterns(
    fields: &mut Fields<'_>,
    key: &str,
    parse: fn(&str) -> Result<Glob, String>,
) -> Patterns {
    let (name, problems) = (fields.full(key), fields.problems);
    let texts = fields.texts(key).into_iter();
    let parsed = texts.filter_map(|text| problems.check(&text.place, &name, parse(&text.value)));
    Patterns(parsed.collect())
}

fn pattern(text: &str) -> Result<Glob, String> {
    Glob::parse(text).map_err(|error| format!("`{text}` is not a valid pattern: {error}"))
}

fn path_pattern(text: &str) -> Result<Glob, String> {
    if !text.starts_with(['/', '*']) || text.contains('?') {
        return Err(format!(
            "`{text}` is not a path: begin it with `/`, after the upstream's base URL, and leave out any query"
        ));
    }
    pattern(text)
}
