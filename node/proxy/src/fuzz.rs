//! Fuzzes what an HTTP proxy parses: a peer's request, a stored response, and a GraphQL body.

use bytes::Bytes;
use holdfast_upstream::http::reverse::{
    EncodedResponse, ProxyRequest, StoredResponse, graphql, key,
};

/// Decodes the input as a request, and as a response that follows one. Returns whether it is a request.
pub fn proxy(input: &[u8]) -> bool {
    let input = Bytes::copy_from_slice(input);
    let recognized = EncodedResponse::read(input.clone(), false).and_then(|it| it.decode());
    let decoded = StoredResponse::decode(&input);
    assert_eq!(
        recognized.as_ref().map(StoredResponse::encode),
        decoded.as_ref().map(StoredResponse::encode)
    );
    if let Some(response) = decoded {
        let again = StoredResponse::decode(&response.encode()).expect("a response round-trips");
        assert_eq!(
            (again.headers, again.body),
            (response.headers, response.body)
        );
    }
    let Some(request) = ProxyRequest::decode(&input) else {
        return false;
    };
    let target = key::without_dots(request.target.clone());
    if key::check_target(&request.target).is_ok() {
        assert_eq!(target, request.target);
        let own = request.variant_key(&key::of_target("api", &target), b"", b"");
        assert!(request.is_for("api", &own));
        assert_eq!(key::is_callers(&own), request.caller.is_some());
    }
    if let Some(again) = ProxyRequest::decode(&request.encode()) {
        assert_eq!(
            (&again.target, &again.body),
            (&request.target, &request.body)
        );
    }
    if let Some((_, query)) = target.split_once('?') {
        _ = graphql::check_query_string(query);
    }
    let body = request.body.unwrap_or_default();
    _ = graphql::check_query("application/json", &body);
    if graphql::check_query("application/graphql", &body).is_ok() {
        let extended = [&body[..], b"\nmutation { a }"].concat();
        assert!(graphql::check_query("application/graphql", &extended).is_err());
    }
    true
}

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        replay("proxy", super::proxy);
    }
}
