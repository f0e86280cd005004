//! The REST endpoints for transactions, counters and atomic reads.

use holdfast_error::Error;
use holdfast_http::admitted::AdmittedRequest;
use holdfast_proto::v1;
use http::{
    Response,
    header::{IF_MATCH, IF_NONE_MATCH},
};
use tonic::body::Body;

use super::{
    HttpHandler, contract, json_response, list_response, read::level, write::with_position,
};
use crate::http::json_body;

/// Runs a transaction. A failed comparison is a successful response whose `succeeded` is false.
pub(super) async fn txn(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    admitted.operation.require_credentials()?;
    reject_query(&admitted)?;
    reject_preconditions(&admitted)?;
    let fields = json_body::transaction(&admitted.body("body").await?)?;
    let request: v1::TxnRequest = contract::read("TxnRequest", fields)?;
    admitted.authorize(&request)?;
    let write = handler.cache.txn(request, admitted.operation.call());
    let written = admitted.operation.run(Box::pin(write)).await?;
    let mut response = written.response;
    let results = std::mem::take(&mut response.results);
    let fields = contract::of("TxnResponse", &response);
    let json = list_response("results", "TxnResult", results, fields, &admitted.operation);
    Ok(with_position(
        json,
        &response.token,
        written.leader.as_deref(),
    ))
}

pub(super) async fn incr(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let fields = json_body::receive(&mut admitted).await?;
    reject_query(&admitted)?;
    reject_preconditions(&admitted)?;
    let request: v1::IncrRequest = contract::read("IncrRequest", fields)?;
    admitted.authorize(&request)?;
    let write = handler.cache.incr(request, admitted.operation.call());
    let written = admitted.operation.run(Box::pin(write)).await?;
    let json = json_response("IncrResponse", &written.response);
    Ok(with_position(
        json,
        &written.response.token,
        written.leader.as_deref(),
    ))
}

pub(super) async fn atomic_get(
    handler: &HttpHandler,
    mut admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    let mut fields = json_body::receive(&mut admitted).await?;
    reject_query(&admitted)?;
    level(&mut fields, &admitted.head.headers)?;
    let request: v1::AtomicGetRequest = contract::read("AtomicGetRequest", fields)?;
    admitted.authorize(&request)?;
    let call = admitted.operation.call();
    let read = || handler.cache.atomic_get(request.clone(), call);
    let mut response = admitted.operation.run_read(read).await?;
    let answers = std::mem::take(&mut response.answers);
    let fields = contract::of("AtomicGetResponse", &response);
    let json = list_response("answers", "Answer", answers, fields, &admitted.operation);
    Ok(with_position(json, &response.token, None))
}

/// Ignoring a query such as `?delta=5` would run a request that the client did not mean.
fn reject_query(admitted: &AdmittedRequest) -> Result<(), Error> {
    if admitted.head.uri.query().is_none_or(str::is_empty) {
        return Ok(());
    }
    let why = "this route takes no query parameters; send all fields in the JSON body";
    Err(Error::field("query", why))
}

fn reject_preconditions(admitted: &AdmittedRequest) -> Result<(), Error> {
    let headers = &admitted.head.headers;
    if !headers.contains_key(IF_MATCH) && !headers.contains_key(IF_NONE_MATCH) {
        return Ok(());
    }
    let why = "If-Match and If-None-Match do not apply here; use `compare` in the body of /v1/txn";
    Err(Error::field("compare", why))
}
