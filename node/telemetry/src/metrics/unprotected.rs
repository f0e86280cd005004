//! The table of reasons why a proxy's response would not survive an outage. The metric, the CLI and
//! the web page all take their text from it.

macro_rules! causes {
    ($($name:ident: $label:literal, $setting:literal, $explanation:literal, $remedy:literal;)+) => {
        /// Why a response could not be served again during an outage of its origin.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Unprotected {
            $(#[doc = $explanation] $name,)+
        }

        /// In the order of [`Unprotected`].
        pub(super) const CAUSES: &[Cause] = &[$(Cause {
            kind: Unprotected::$name,
            label: $label,
            setting: $setting,
            explanation: $explanation,
            remedy: $remedy,
        },)+];
    };
}

/// The labels and advice that describe one [`Unprotected`] variant.
pub(super) struct Cause {
    pub(super) kind: Unprotected,
    /// A stable name, which peers also exchange.
    pub(super) label: &'static str,
    /// The setting that helps, as a metric label. Empty if there is none.
    pub(super) setting: &'static str,
    pub(super) explanation: &'static str,
    /// `{}` stands for the names in an example.
    pub(super) remedy: &'static str,
}

causes! {
    Revalidate: "revalidate", "fallback:public",
        "The origin sends s-maxage, must-revalidate, no-cache or a short stale-if-error.",
        "Set `fallback: public` on the proxy.";
    Status: "status", "fallback:public",
        "The status is 404, 410, a temporary redirect, or a 401 that asks for a credential.",
        "Set `fallback: public` on the proxy.";
    Tags: "tags", "fallback:public",
        "The response has over 64 tags in Surrogate-Key and Cache-Tag, or one of over 256 bytes.",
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
        "Set `per_caller: true` on the proxy, or `replace_credentials: true` if its tokens keep changing.";
    Signed: "signed", "",
        "The caller signs each request with its own key.",
        "Sign with the key in the upstream's `auth.aws`, or send no credential.";
    Post: "post", "graphql",
        "The request is a GraphQL query, at a path that the proxy does not list.",
        "Add its path to the proxy's `graphql`.";
    PostRead: "post_read", "post_reads",
        "The same POST keeps getting the same response, at a path that the proxy does not list.",
        "Add its path to the proxy's `post_reads`, if no POST to it changes anything.";
    Method: "method", "",
        "The request is a read with a method that is never cached, such as PROPFIND or OPTIONS.",
        "No setting helps. Use GET or POST if the origin offers that, or list the path in `bypass` to end this note.";
    Refused: "refused", "post_reads",
        "The proxy refused a POST with 405.",
        "If it changes nothing, add its path to the proxy's `post_reads` or `graphql`. Otherwise set `allow_writes: true`.";
    NotRead: "not_read", "allow_writes:true",
        "The proxy refused a POST at a listed path, because it may be a write. The 405 says why.",
        "Correct the request, or set `allow_writes: true` on the proxy to pass it on.";
    Miss: "miss", "",
        "Nothing was stored for the request yet.",
        "This is normal while the cache warms up. If it lasts, the requests do not repeat, or the cluster is too full to keep them.";
    NewCredential: "new_credential", "replace_credentials:true",
        "The same request keeps missing, each time with a new credential.",
        "If these are rotating tokens, set `replace_credentials: true` on the proxy. All callers then share the upstream's credential, such as one from `auth.oauth2`.";
    NewCookie: "new_cookie", "drop_headers",
        "The same request keeps missing, each time with a new cookie.",
        "If the origin does not need its cookies, set `drop_headers: [set-cookie]` on the proxy.";
    NewHeader: "new_header", "ignore_headers",
        "The same request keeps missing, each time with a new value in a header.",
        "Add `{}` to the proxy's `ignore_headers`, if callers with different values may share a response.";
    NewParameter: "new_parameter", "ignore_parameters",
        "The same request keeps missing, each time with a new value in a query parameter, and gets the same response.",
        "Add `{}` to the proxy's `ignore_parameters`, but only if the response is right without it: the origin no longer gets it.";
    BodyLinks: "body_links", "headers",
        "A sampled body has links to the origin. A client that follows them bypasses the proxy, and fails in an outage.",
        "Set `headers: {host: \"{}\"}` in the upstream's `http`, if the origin builds its URLs from that header. Otherwise keep the origin's name, by pointing the clients' DNS at the proxy.";
    Failed: "failed", "",
        "The read failed, and no stored response could be served.",
        "While the origin works, the other causes show what is not stored.";
    TooLarge: "too_large", "max_value_bytes",
        "The response is too large to store.",
        "Raise the policy's `max_value_bytes`, up to 8MiB. `fallback` raises its default.";
    Streamed: "streamed", "fetch_timeout",
        "The response is an event stream, or it states no lifetime and is slower than the fetch timeout.",
        "For a slow response, raise the upstream's `fetch_timeout`.";
    Policy: "policy", "stale_if_error",
        "The policy keeps the response for under ten minutes of an outage.",
        "Raise the policy's `stale_if_error`.";
    Other: "other", "",
        "The request ruled out the cache, or the cluster could not store the response.",
        "No setting helps.";
}
