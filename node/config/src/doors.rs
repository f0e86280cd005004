//! Parses the `doors` section: settings of the compatibility APIs, beyond those that they share
//! with REST and gRPC.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    fields::{Fields, SectionKeys, text},
    tree::Key,
};

pub(crate) const DOORS: SectionKeys = SectionKeys {
    built: &["cachish"],
    not_built: &["memcached"],
};
pub(crate) const CACHISH: SectionKeys = SectionKeys::new(&["items", "public_404"]);

/// Path prefixes that other APIs use.
const TAKEN: [&str; 2] = ["/v1/", "/dache/"];

/// The `doors.cachish` section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cachish {
    /// The key of each path.
    pub items: BTreeMap<String, Bytes>,
    /// Whether an unknown path is reported before the client has authenticated.
    pub tells_unknown: bool,
}

pub(crate) fn doors(mut fields: Fields<'_>) -> Cachish {
    let mut cachish = fields.section("cachish", &CACHISH);
    let (name, problems) = (cachish.full("items"), cachish.problems);
    let mut items = BTreeMap::new();
    let listed = cachish.take("items");
    let listed = listed.map(|tree| Fields::open_any(name.clone(), tree, problems).rest());
    for (Key { name: path, place }, tree) in listed.into_iter().flatten() {
        let is_path = path.starts_with('/') && !path.contains(['?', '#', ' ']);
        if !is_path {
            let reason = format!(
                "`{name}`: `{path}` is not a valid path; expected a path such as `/heroku/database-url`"
            );
            problems.add(&place, reason);
            continue;
        }
        if TAKEN.iter().any(|taken| path.starts_with(taken)) {
            let reason =
                format!("`{name}`: `{path}` is reserved for another API; choose a different path");
            problems.add(&place, reason);
            continue;
        }
        let Some(key) = text(tree, &format!("{name}.{path}"), problems) else {
            continue;
        };
        match holdfast_proto::Key::new(key.value) {
            Ok(key) => _ = items.insert(path, key.into()),
            Err(reason) => problems.add(&key.place, format!("`{name}.{path}`: {reason}")),
        }
    }
    Cachish {
        items,
        tells_unknown: cachish.boolean("public_404").unwrap_or(false),
    }
}
