//! Inspect: reports the state of a key, with its leader's forecast and a URL's variants.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{peer::query_shard_request::Query, v1};
use holdfast_request::Call;

use super::variants::VariantSearch;
use crate::{
    checked_key,
    facade::Cache,
    read::options::{ConsistencyParams, ReadOptions},
};

/// How long a follower waits for the leader's forecast.
const FORECAST_TIMEOUT: Duration = Duration::from_millis(400);

impl Cache {
    pub async fn inspect(
        &self,
        request: v1::InspectRequest,
        call: &Call,
    ) -> Result<v1::InspectResponse, Error> {
        let key = request.key.clone();
        self.flush_fills(&key, call).await;
        let mut response = self.inspect_on_replica(request.clone(), call).await?;
        if let Some(own) = response.forecast.as_mut().filter(|it| !it.from_leader)
            && let Some(leaders) = Box::pin(self.leaders_forecast(key, call)).await
        {
            if let Some(line) = response.why.iter_mut().find(|line| **line == own.reason) {
                line.clone_from(&leaders.reason);
            }
            *own = leaders;
        }
        let rules = Arc::clone(&self.rules());
        if let Some(proxy) = rules.policy_set().proxy_of(&request.key) {
            let search = VariantSearch {
                cache: self,
                proxy,
                request: &request,
                call,
            };
            Box::pin(search.explain(&mut response)).await;
        }
        Ok(response)
    }

    /// Like [`Self::inspect`], but without the leader's forecast and a URL's variants.
    pub async fn inspect_on_replica(
        &self,
        request: v1::InspectRequest,
        call: &Call,
    ) -> Result<v1::InspectResponse, Error> {
        let key = checked_key(request.key.clone())?;
        let options = ReadOptions::parse(ConsistencyParams::from(&request))?;
        let route = self.router().route_of(&key)?;
        let query = Query::Inspect(key.into());
        let answer = self.fanout().query(route, &query, &options, &call.deadline);
        let incomplete = || Error::internal("a holder returned no inspection", "it is missing");
        answer.await?.response.inspected.ok_or_else(incomplete)
    }

    /// Asks the shard's leader, which alone knows the reads of all nodes.
    async fn leaders_forecast(&self, key: Bytes, call: &Call) -> Option<v1::RefreshForecast> {
        let route = self.router().route(&key)?;
        let leader = route.leader().filter(|leader| !leader.is_self)?;
        let timeout = FORECAST_TIMEOUT.min(call.deadline.left() / 2);
        let (query, options) = (Query::Inspect(key), ReadOptions::default());
        let deadline = call.deadline.at_most(timeout);
        let answer = self
            .fanout()
            .query_holder(route, leader.id, &query, &options, &deadline);
        let inspected = answer.await.ok()?.ok()?.response.inspected?;
        inspected.forecast.filter(|forecast| forecast.from_leader)
    }
}
