//! Serves the Get of a proxy that runs release 0.1.3 or earlier, and does not hold the key's shard.

use holdfast_proto::{
    Key,
    peer::{KeyReply, RelayedGet},
    v1::{self, FailureClass},
};

use super::serve::reply;
use crate::{
    cache::{
        Cache,
        read::{
            answer,
            provenance::{FetchStatus, ForwardReason, Provenance},
            remote::relayed_answer,
        },
    },
    error::Error,
    refresh::{Fault, FetchOutcome},
    request::Call,
    upstream::http::reverse::ProxyRequest,
};

impl Cache {
    pub(super) async fn serve_older_proxy(
        &self,
        get: &RelayedGet,
        key: &Key,
        proxied: ProxyRequest,
        call: &Call,
    ) -> KeyReply {
        let request = get.request.clone().unwrap_or_default();
        let older = self.remote().read_for_older(key, proxied, &request).await;
        let stored = v1::GetRequest {
            key: request.key.clone(),
            only_if_cached: true,
            ..Default::default()
        };
        let outcome = older.report.outcome;
        if let FetchOutcome::Committed { revision } = outcome
            && let Some(replica) = self
                .router()
                .route_of(key)
                .ok()
                .and_then(|route| route.local())
        {
            let _ = replica.wait_for_revision(revision, &call.deadline).await;
        }
        let upstream = |status| Provenance::Upstream(ForwardReason::Miss, status);
        let result =
            self.reads()
                .get(stored, call)
                .await
                .and_then(|(mut response, _)| {
                    let answer = response.answer.get_or_insert_default();
                    let provenance = match outcome {
                        FetchOutcome::Committed { .. } if older.report.times.is_none() => {
                            Provenance::Cache
                        }
                        FetchOutcome::Committed { .. } => upstream(FetchStatus::Succeeded),
                        FetchOutcome::Unstored {
                            value,
                            content_type,
                            ..
                        } => {
                            *answer = answer::unstored(value, content_type, 0, &answer.upstream);
                            upstream(FetchStatus::Succeeded)
                        }
                        FetchOutcome::Failed(failure)
                            if answer.value.is_some() && !request.no_cache =>
                        {
                            let status =
                                (failure.class == FailureClass::Status).then_some(failure.status);
                            upstream(FetchStatus::Failed { status })
                        }
                        FetchOutcome::Failed(failure) => {
                            return Err(Fault::of_refusal(&failure, failure.at_ms)
                                .to_error(&answer.upstream));
                        }
                        _ => return Err(Error::no_leader()),
                    };
                    Ok(relayed_answer(get, response, provenance))
                });
        KeyReply {
            private_response: older.response,
            error_response: older.error_response,
            ..reply(0, result)
        }
    }
}
