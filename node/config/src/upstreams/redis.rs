//! Parses `redis` upstreams.

use holdfast_upstream::{
    Spec,
    redis::{Address, RedisSpec, TimeToLive},
    template::TextTemplate,
};

use super::{Kind, UpstreamContext};
use crate::{
    fields::{Fields, Located, SectionKeys},
    secrets::DeclaredSecrets,
    tls,
};

pub(super) const KIND: Kind = Kind {
    name: "redis",
    keys: &REDIS,
    needs: "redis: {url: …}",
    has_batches: true,
    read,
};
pub(crate) const REDIS: SectionKeys = SectionKeys::new(&["url", "password", "tls", "key", "ttl"]);

fn read(mut redis: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    let url_place = redis.value_place("url");
    context.require(&redis, "url");
    let address = redis.parsed("url", Address::parse).map(|url| url.value);
    let has_password = redis.has("password");
    let password = password(&mut redis, context.secrets);
    let (has_tls, tls_place) = (redis.has("tls"), redis.place_of("tls"));
    let tls = tls::files(&mut redis.section("tls", &tls::UPSTREAM));
    let key = key(&mut redis);
    let words = [("keep", TimeToLive::Keep), ("ignore", TimeToLive::Ignore)];
    let time_to_live = redis.choice("ttl", &words);
    let address = address?;
    if has_tls && !address.is_tls {
        redis.report(&tls_place, "tls", "needs a `rediss://` URL");
    }
    if address.has_user() && !has_password {
        redis.report(&url_place, "url", "has a user, so `password` must be set");
    }
    let default = RedisSpec::new(address);
    Some(Spec::Redis(Box::new(RedisSpec {
        password,
        tls,
        key: key.unwrap_or(default.key),
        time_to_live: time_to_live.unwrap_or(default.time_to_live),
        bounds: context.bounds,
        ..default
    })))
}

/// Returns the name of the password's secret. Errors omit the text, which may be the password.
fn password(redis: &mut Fields<'_>, secrets: &DeclaredSecrets) -> Option<String> {
    let full = redis.full("password");
    let Located { value, place } = redis.text("password")?;
    let name = value
        .strip_prefix("${secret:")
        .and_then(|rest| rest.strip_suffix('}'));
    let reason = match name {
        Some(name) if secrets.is_declared(name) => return Some(name.to_owned()),
        Some(name) => format!("`{full}`: secret `{name}` is not declared in `secrets`"),
        None => format!("`{full}` must not be inline: write `${{secret:name}}`"),
    };
    redis.problems.add(&place, reason);
    None
}

fn key(redis: &mut Fields<'_>) -> Option<TextTemplate> {
    let full = redis.full("key");
    let Located { value, place } = redis.parsed("key", TextTemplate::parse)?;
    if value.secrets().next().is_some() {
        redis
            .problems
            .add(&place, format!("`{full}`: a key cannot contain a secret"));
    }
    Some(value)
}
