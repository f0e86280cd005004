//! Parses a proxy's lists of paths and names. An item that would match nothing is refused.

use holdfast_policy::{
    glob::Glob,
    proxy::{NameSet, Patterns},
};
use holdfast_upstream::http::reverse::{fields::is_shared, identifies_caller};
use http::{HeaderName, header};

use super::notation::{name_mistake, path_mistake, prefix_mistake};
use crate::fields::{Fields, Located};

/// The section of one proxy.
pub(super) struct ListParser<'p> {
    pub(super) fields: Fields<'p>,
    /// The path of the upstream's `url`.
    pub(super) base_path: String,
}

impl ListParser<'_> {
    pub(super) fn credential_headers(&mut self) -> NameSet {
        const KEY: &str = "credential_headers";
        let items = self.headers(KEY, |_| None);
        self.names(KEY, items)
    }

    pub(super) fn parameters(&mut self, key: &str) -> NameSet {
        let items = self.fields.texts(key);
        self.names(key, items)
    }

    /// Returns the listed headers, and whether the setting includes `all`.
    pub(super) fn vary_headers(&mut self, credentials: &NameSet) -> (NameSet, bool) {
        const KEY: &str = "vary_headers";
        if !self.fields.has(KEY) {
            return (NameSet::default(), true);
        }
        if self.fields.peek_text(KEY) == Some("all") {
            return (NameSet::default(), true);
        }
        if self.fields.switch(KEY).is_some() {
            let place = self.fields.value_place(KEY);
            self.fields
                .report(&place, KEY, "must be `all` or a list of header names");
            return (NameSet::default(), false);
        }
        let items = self.headers(KEY, |name| why_not_varied(name, credentials));
        let names = self.names(KEY, items);
        let has_all = names.lists("all");
        (names, has_all)
    }

    pub(super) fn ignore_headers(&mut self, credentials: &NameSet, varied: &NameSet) -> NameSet {
        const KEY: &str = "ignore_headers";
        let items = self.headers(KEY, |name| {
            if identifies_caller(name) || credentials.matches(name.as_str()) {
                Some("holds a credential; to share responses among callers, set `replace_credentials: true`")
            } else {
                varied.lists(name.as_str()).then_some("is also in `vary_headers`; remove it from one")
            }
        });
        self.names(KEY, items)
    }

    pub(super) fn drop_headers(&mut self) -> Vec<HeaderName> {
        const KEY: &str = "drop_headers";
        let items = self.headers(KEY, |_| None);
        for item in &items {
            if item.value.contains('*') || name_mistake(&item.value).is_some() {
                self.refuse(
                    KEY,
                    item,
                    "names no single header; list each header by its name",
                );
            }
        }
        items.iter().flat_map(|item| item.value.parse()).collect()
    }

    pub(super) fn ignore_parameters(&mut self) -> Patterns {
        const KEY: &str = "ignore_parameters";
        let items = self.fields.texts(KEY);
        Patterns(
            items
                .iter()
                .filter_map(|item| self.glob(KEY, item, &item.value))
                .collect(),
        )
    }

    pub(super) fn paths(&mut self, key: &str) -> Patterns {
        let mut patterns = Patterns::default();
        for item in self.fields.texts(key) {
            let text = &item.value;
            if !text.starts_with(['/', '*']) || text.contains('?') {
                self.refuse(key, &item, "is not a path: begin it with `/`, after the upstream's base URL, and leave out any query");
                continue;
            }
            // The other lists name endpoints, and many of those end in a slash.
            let as_prefix = || prefix_mistake(text).filter(|_| key == "bypass");
            if let Some(mistake) = path_mistake(text, &self.base_path).or_else(as_prefix) {
                self.refuse(key, &item, &mistake);
            }
            patterns.0.extend(self.glob(key, &item, text));
        }
        patterns
    }

    /// Reads a list of header names. `objection` says why a name does not belong in it.
    fn headers(
        &mut self,
        key: &str,
        objection: impl Fn(&HeaderName) -> Option<&'static str>,
    ) -> Vec<Located<String>> {
        let mut items = self.fields.texts(key);
        items.retain(|item| {
            let name = HeaderName::try_from(&item.value);
            let why = name.map_or(Some("is not a header name"), |name| objection(&name));
            why.inspect(|why| self.refuse(key, item, why)).is_none()
        });
        items
    }

    fn names(&mut self, key: &str, items: Vec<Located<String>>) -> NameSet {
        let mut names = NameSet::default();
        for item in items {
            let name = item.value.to_ascii_lowercase();
            if let Some(mistake) = name_mistake(&item.value) {
                self.refuse(key, &item, mistake);
            } else if name.contains('*') {
                // Brackets are literal, as in `auth[token]`.
                let pattern = self.glob(key, &item, &name.replace('[', "\\["));
                names.patterns.0.extend(pattern);
            } else {
                names.exact.push(name);
            }
        }
        names
    }

    fn glob(&self, key: &str, item: &Located<String>, text: &str) -> Option<Glob> {
        let refuse = |error| self.refuse(key, item, &format!("is not a valid pattern: {error}"));
        Glob::parse(text).map_err(refuse).ok()
    }

    fn refuse(&self, key: &str, item: &Located<String>, why: &str) {
        let reason = format!("contains `{}`, which {why}", item.value);
        self.fields.report(&item.place, key, &reason);
    }
}

fn why_not_varied(name: &HeaderName, credentials: &NameSet) -> Option<&'static str> {
    if name.as_str().contains('*') {
        Some("names no single header; list each header by its name, or write `all`")
    } else if [header::AUTHORIZATION, header::COOKIE].contains(name)
        || credentials.matches(name.as_str())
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
