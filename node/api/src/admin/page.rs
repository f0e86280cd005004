//! Serves the web UI under `/ui` from embedded files, with a content security policy that allows no
//! other code. The UI calls the REST API on the same port, with its user's credentials.
//!
//! Every URL and redirect is relative, so that a proxy can serve the port under a path prefix.

use axum::{
    Router,
    extract::Path,
    http::{
        HeaderName, StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY,
            X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{IntoResponse, Redirect, Response},
    routing::get,
};

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! files {
    ($($name:literal $kind:ident),+ $(,)?) => {
        &[$(($name, $kind, include_str!(concat!("page/", $name)))),+]
    };
}

const FILES: &[(&str, &str, &str)] = files![
    "index.html" HTML,
    "page.css" CSS,
    "page.js" SCRIPT,
    "ask.js" SCRIPT,
    "chart.js" SCRIPT,
    "dom.js" SCRIPT,
    "metrics.js" SCRIPT,
    "views.js" SCRIPT,
    "format.js" SCRIPT,
    "keys/api.js" SCRIPT,
    "keys/bytes.js" SCRIPT,
    "keys/detail.js" SCRIPT,
    "keys/editor.js" SCRIPT,
    "keys/folders.js" SCRIPT,
    "keys/json.js" SCRIPT,
    "keys/view.js" SCRIPT,
    "overview/feed.js" SCRIPT,
    "overview/nodes.js" SCRIPT,
    "overview/placement.js" SCRIPT,
    "overview/protection.js" SCRIPT,
    "overview/proxies.js" SCRIPT,
    "overview/rates.js" SCRIPT,
    "overview/savings.js" SCRIPT,
    "overview/upstreams.js" SCRIPT,
    "overview/verdict.js" SCRIPT,
    "overview/view.js" SCRIPT,
    "vendor/uPlot.iife.min.js" SCRIPT,
    "vendor/uPlot.min.css" CSS,
];

/// Allows only these files, and forbids framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const HEADERS: [(HeaderName, &str); 4] = [
    (CONTENT_SECURITY_POLICY, POLICY),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    (CACHE_CONTROL, "no-cache"),
];

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route("/", get(|| async { Redirect::temporary("ui/") }))
        .route("/ui", get(|| async { Redirect::permanent("ui/") }))
        .route("/ui/", get(|| async { file("index.html") }))
        .route(
            "/ui/{*name}",
            get(|Path(name): Path<String>| async move { file(&name) }),
        )
}

fn file(name: &str) -> Response {
    let found = FILES.iter().find(|(known, _, _)| *known == name);
    found.map_or_else(
        || StatusCode::NOT_FOUND.into_response(),
        |(_, kind, text)| (HEADERS, [(CONTENT_TYPE, *kind)], *text).into_response(),
    )
}

#[cfg(test)]
mod tests {
    use axum::{
        body::Body,
        http::{Request, header::LOCATION},
    };
    use tower::Service as _;

    use super::*;

    #[tokio::test]
    async fn root_redirects_to_the_page() {
        let request = Request::get("/").body(Body::empty()).unwrap();
        let response = routes::<()>().call(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
        assert_eq!(response.headers()[LOCATION], "ui/");
    }
}
