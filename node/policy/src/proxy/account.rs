//! Decides which request headers a proxy adds to the key. Their values are the request's *account*.

use holdfast_upstream::http::reverse::{StoredRequest, account, fields, incidental};
use http::HeaderMap;

use super::ProxySettings;

impl ProxySettings {
    /// Returns the account of a request whose headers hold no credential.
    pub fn account(&self, headers: &HeaderMap) -> Vec<u8> {
        self.account_of(headers, self.varies_by_all)
    }

    /// Returns the part of the account that would count without `vary_headers: all`.
    pub fn named_account(&self, headers: &HeaderMap) -> Vec<u8> {
        self.account_of(headers, false)
    }

    /// Returns the account that the request would have with `vary_headers: all`.
    pub fn widest_account(&self, headers: &HeaderMap) -> Vec<u8> {
        self.account_of(headers, true)
    }

    /// Like [`Self::account`], for the request of a stored response.
    pub fn stored_account(&self, request: StoredRequest<'_>) -> Vec<u8> {
        account::selection(request.fields().filter(|(name, value)| {
            fields::is_item_range(name, value)
                || str::from_utf8(name)
                    .is_ok_and(|name| self.selects(name, value, self.varies_by_all))
        }))
    }

    fn account_of(&self, headers: &HeaderMap, by_all: bool) -> Vec<u8> {
        let selecting = headers.iter().filter(|(name, value)| {
            let is_sent = || fields::is_shared(name) && !fields::is_listed(headers, name);
            // The lists of incidental headers take longer to search than those of the headers that are not sent.
            let may_select = !by_all || fields::is_shared(name);
            fields::is_item_range(name.as_ref(), value.as_bytes())
                || (may_select
                    && self.selects(name.as_str(), value.as_bytes(), by_all)
                    && is_sent())
        });
        account::selection(selecting.map(|(name, value)| (name.as_ref(), value.as_bytes())))
    }

    /// A wide pattern in `ignore_headers`, such as `x-*`, does not merge well-known accounts.
    fn selects(&self, name: &str, value: &[u8], by_all: bool) -> bool {
        if self.vary_headers.lists(name) {
            true
        } else if account::is_well_known(name.as_bytes()) {
            !self.ignore_headers.lists(name)
        } else {
            by_all && !incidental::is_incidental(name, value) && !self.ignore_headers.matches(name)
        }
    }
}
