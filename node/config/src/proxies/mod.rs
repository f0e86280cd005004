//! Parses `proxies`, the listeners that put the cache in front of an HTTP upstream.

mod default_ttl;
mod lists;
mod notation;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use holdfast_policy::{Policy, glob::Glob, proxy::ProxySettings};
use holdfast_request::auth::Access;
use holdfast_upstream::{
    Spec,
    http::{
        HttpSpec, Verb,
        reverse::Fallback,
        spec::auth::{AuthSpec, ResponseSigning},
    },
    template::UrlTemplate,
};
use http::StatusCode;

pub(crate) use self::default_ttl::{OwnLifetimes, apply_default_ttl};
use self::lists::ListParser;
use crate::{
    Listen,
    address::collide,
    error::{Place, Problems},
    fields::{Fields, SectionKeys, YEAR, check_name},
    tree::{Key, Tree},
    upstreams::{DeclaredUpstreams, find_upstream, needed},
};

pub(crate) const PROXY: SectionKeys = SectionKeys::new(&[
    "listen",
    "upstream",
    "default_ttl",
    "allow_writes",
    "credential_headers",
    "credential_parameters",
    "plain_parameters",
    "replace_credentials",
    "vary_headers",
    "ignore_headers",
    "drop_headers",
    "fallback",
    "per_caller",
    "graphql",
    "post_reads",
    "ignore_parameters",
    "bypass",
    "withdraw_on",
    "response_timeout",
    "idle_timeout",
]);

const FALLBACKS: &[(&str, Fallback)] = &[
    ("none", Fallback::None),
    ("public", Fallback::Public),
    ("all", Fallback::All),
];

/// Requests and fetches search the list.
const PROXIES_MAX: usize = 64;
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Parses the section. `may_be_public` says whether the client port could listen beyond loopback.
pub(crate) fn proxies(
    tree: Option<Tree>,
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
        let upstream = upstream.unwrap_or_default();
        let statuses = fields.integers("withdraw_on", 300..=599).into_iter();
        let mut timeout = |name| {
            let timeout = fields.duration(name, Duration::from_millis(1)..=TIMEOUT_MAX);
            timeout.unwrap_or(ProxySettings::TIMEOUT)
        };
        let response_timeout = timeout("response_timeout");
        let idle_timeout = timeout("idle_timeout");
        let default_ttl = fields.duration("default_ttl", Duration::ZERO..=YEAR);
        let fallback = fields.choice("fallback", FALLBACKS);
        let mut parser = ListParser {
            fields,
            base_path: base_path(&upstream, upstreams).unwrap_or_default(),
        };
        let credential_headers = parser.credential_headers();
        let (vary_headers, varies_by_all) = parser.vary_headers(&credential_headers);
        let proxy = ProxySettings {
            name: name.into(),
            listen: listen.unwrap_or(([127, 0, 0, 1], 0).into()),
            limits: upstreams.explicit_limits(&upstream),
            upstream,
            default_ttl,
            response_timeout,
            idle_timeout,
            allows_writes: parser.fields.boolean("allow_writes").unwrap_or(false),
            ignore_headers: parser.ignore_headers(&credential_headers, &vary_headers),
            vary_headers,
            varies_by_all,
            credential_headers,
            credential_parameters: parser.parameters("credential_parameters"),
            plain_parameters: parser.parameters("plain_parameters"),
            replaces_credentials: parser
                .fields
                .boolean("replace_credentials")
                .unwrap_or(false),
            drop_headers: parser.drop_headers(),
            fallback: fallback.unwrap_or(Fallback::Public),
            is_per_caller: parser.fields.boolean("per_caller").unwrap_or(true),
            graphql: parser.paths("graphql"),
            post_reads: parser.paths("post_reads"),
            ignore_parameters: parser.ignore_parameters(),
            bypass: parser.paths("bypass"),
            withdraw_on: statuses
                .filter_map(|it| StatusCode::from_u16(it.value.try_into().ok()?).ok())
                .collect(),
            queries: Default::default(),
            unshared: Default::default(),
        };
        proxies.push(proxy);
    }
    // Their order in the file must not change the hash of the policies.
    proxies.sort_by(|one, other| one.name.cmp(&other.name));
    proxies
}

/// Gives the keys of a proxy that none of its policies match a policy of the defaults. Reports any other
/// policy that would take such keys first.
pub(crate) fn add_default_policy(
    proxy: &ProxySettings,
    defaults: &Policy,
    policies: &mut Vec<(Policy, Place, OwnLifetimes)>,
    problems: &Problems,
) {
    let (name, upstream) = (&proxy.name, &proxy.upstream);
    // Its upstream is invalid, which has been reported.
    if upstream.is_empty() {
        return;
    }
    let Ok(pattern) = Glob::parse(&format!("{name}/*")) else {
        return;
    };
    let is_within = |policy: &Policy| proxy.owns(&policy.pattern.literal_prefix());
    let overlaps = |policy: &Policy| may_match(policy, proxy);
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
    policies.insert(
        position,
        (policy, Place::Default("proxies"), OwnLifetimes::default()),
    );
}

/// Returns whether a policy's pattern may match keys of a proxy.
fn may_match(policy: &Policy, proxy: &ProxySettings) -> bool {
    let start = policy.pattern.literal_prefix();
    let has_wildcard = start != policy.pattern.as_str().as_bytes();
    proxy.owns(&start)
        || (has_wildcard && format!("{}/", proxy.name).as_bytes().starts_with(&start))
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
    let has_placeholder = http.urls().any(UrlTemplate::depends_on_key)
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

fn base_path(upstream: &str, upstreams: &DeclaredUpstreams) -> Option<String> {
    let Spec::Http(http) = upstreams.get(upstream)?.1? else {
        return None;
    };
    Some(http.urls().next()?.fixed()?.path().to_owned())
}
