//! What operators look at, and the little that they may change here: all of it is for admins.

use holdfast_proto::v1;
use http::{Response, StatusCode};
use tonic::body::Body;

use super::{
    super::{Answers, Taken, json, plain},
    contract,
};
use crate::error::Error;

pub(super) async fn cluster(answers: &Answers, taken: Taken) -> Result<Response<Body>, Error> {
    taken.authorize(&v1::StatusRequest {})?;
    let status = Box::pin(async { Ok(answers.replicas.status().await) });
    let status = taken.operation.run(status).await?;
    Ok(json(
        StatusCode::OK,
        contract::of("StatusResponse", &status),
    ))
}

pub(super) async fn upstreams(answers: &Answers, taken: Taken) -> Result<Response<Body>, Error> {
    taken.authorize(&v1::ListRequest {})?;
    let list = answers.cache.list_upstreams(taken.operation.call());
    let list = taken.operation.run(Box::pin(list)).await?;
    Ok(json(StatusCode::OK, contract::of("ListResponse", &list)))
}

pub(super) async fn pause(
    answers: &Answers,
    name: String,
    paused: bool,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    match paused {
        true => taken.authorize(&v1::PauseRequest { name: name.clone() })?,
        false => taken.authorize(&v1::ResumeRequest { name: name.clone() })?,
    }
    let pause = Box::pin(async {
        let call = taken.operation.call();
        answers.cache.pause_upstream(name, paused, call).await?;
        Ok(v1::PauseResponse {})
    });
    taken.operation.run(pause).await?;
    Ok(plain(StatusCode::NO_CONTENT, ""))
}
