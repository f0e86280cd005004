//! Parses `heroku` upstreams, an `http` preset that reads a Heroku app's config vars.

use holdfast_upstream::{
    Spec,
    http::HttpSpec,
    template::{TextTemplate, UrlTemplate},
};

use super::{
    Kind, UpstreamContext,
    auth::{needed, secret},
};
use crate::fields::{Fields, SectionKeys};

pub(super) const KIND: Kind = Kind {
    name: "heroku",
    keys: &HEROKU,
    needs: "heroku: {app: …}",
    has_batches: false,
    read,
};
pub(crate) const HEROKU: SectionKeys =
    SectionKeys::new(&["app", "token", "config_vars", "api", "proxy"]);
const API: &str = "https://api.heroku.com";
/// Selects version 3 of Heroku's API.
const ACCEPT: &str = "application/vnd.heroku+json; version=3";

fn read(mut heroku: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    let app = |text: &str| {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-{}".contains(&byte);
        if !text.is_empty() && text.bytes().all(fits) {
            Ok(text.to_owned())
        } else {
            Err("expected the name or ID of an app, such as `my-app`, or `{1}`")
        }
    };
    let (app_place, app_name) = (heroku.value_place("app"), heroku.full("app"));
    let app = needed(&mut heroku, "app", app);
    let token = secret(&mut heroku, "token", context.secrets);
    let api = |text: &str| {
        let fits = UrlTemplate::parse(text).map_err(|error| error.to_string())?;
        match fits.fixed() {
            Some(url) if url.query().is_none() => Ok(text.trim_end_matches('/').to_owned()),
            _ => Err("expected a URL without a query or placeholders".to_owned()),
        }
    };
    let api = if heroku.has("api") {
        heroku.parsed("api", api).map(|set| set.value)
    } else {
        Some(API.to_owned())
    };
    let proxy = super::http::proxy(&mut heroku, context.secrets);
    let had_vars = heroku.has("config_vars") && !heroku.is_empty_list("config_vars");
    let select = super::http::names(&mut heroku, "config_vars");
    if heroku.is_section && !had_vars {
        let reason = "is missing or empty; list the config vars to expose";
        heroku.report(&heroku.place, "config_vars", reason);
    }
    let url = UrlTemplate::parse(&format!("{}/apps/{}/config-vars", api?, app?));
    let url = heroku.problems.check(&app_place, &app_name, url);
    let headers = [
        ("authorization", format!("Bearer ${{secret:{}}}", token?)),
        ("accept", ACCEPT.to_owned()),
    ];
    let headers = headers.into_iter().filter_map(|(name, text)| {
        let template = TextTemplate::parse(&text).ok()?;
        Some((name.to_owned(), template))
    });
    Some(Spec::Http(Box::new(HttpSpec {
        kind: KIND.name,
        headers: headers.collect(),
        select,
        proxy,
        bounds: context.bounds,
        ..HttpSpec::new(url?)
    })))
}
