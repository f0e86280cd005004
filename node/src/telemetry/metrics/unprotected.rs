//! The table of reasons why a proxy's response would not survive an outage. The metric, the CLI and
//! the web page all take their text from it.

macro_rules! causes {
    ($($name:ident: $label:literal, $setting:literal, $explanation:literal, $remedy:literal;)+) => {
        /// Why a response could not be served again during an outage of its origin.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Unprotected {
            $(#[doc = $explanation] $name,)+
        }

        /// In the order of [`Unprotected`].
        pub(super) const CAUSES: &[Cause] = &[$(Cause {
            label: $label,
            setting: $setting,
            explanation: $explanation,
            remedy: $remedy,
        },)+];
    };
}

/// The labels and advice that describe one [`Unprotected`] variant.
pub(super) struct Cause {
    /// A stable name, which peers also exchange.
    pub(super) label: &'static str,
    /// The setting that helps, as a metric label. Empty if there is none.
    pub(super) setting: &'static str,
    pub(super) explanation: &'static str,
    pub(super) remedy: &'static str,
}

causes! {
    Revalidate: "revalidate", "fallback:public",
        "The origin sends s-maxage, must-revalidate, no-cache or a short stale-if-error.",
        "Set `fallback: public` on the proxy.";
    Status: "status", "fallback:public",
        "The status is 404, 410 or a temporary redirect.",
        "Set `fallback: public` on the proxy.";
    NoStore: "no_store", "fallback:all",
        "The origin sends no-store.",
        "Set `fallback: all` on the proxy, if its callers may see each other's responses.";
    Private: "private", "fallback:all",
        "The origin marks the response as private.",
        "Set `fallback: all` on the proxy, if its callers may see each other's responses.";
    Cookie: "cookie", "fallback:all",
        "The response sets a cookie.",
        "Set `fallback: all` on the proxy, if its callers may see each other's responses.";
    Credential: "credential", "per_caller:true",
        "The caller sends its own credential.",
        "Set `per_caller: true` on the proxy.";
    Signed: "signed", "",
        "The caller signs each request with its own key.",
        "No setting helps. Sign with the upstream's key, or send no credential.";
    Post: "post", "graphql",
        "The request is a POST to a GraphQL endpoint that the proxy does not list.",
        "Add its path to the proxy's `graphql`.";
    TooLarge: "too_large", "max_value_bytes",
        "The response is too large to store.",
        "Raise the policy's `max_value_bytes`, up to 8MiB. `fallback` raises its default.";
    Streamed: "streamed", "fetch_timeout",
        "The response is an event stream, or its body is slower than the fetch timeout.",
        "For a slow body, raise the upstream's `fetch_timeout`.";
    Policy: "policy", "stale_if_error",
        "The policy keeps the response for under ten minutes of an outage.",
        "Raise the policy's `stale_if_error`.";
    Other: "other", "",
        "The request ruled out the cache, or the cluster could not store the response.",
        "No setting helps.";
}
