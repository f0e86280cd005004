//! Preview: counts, in all shards, the entries that an Invalidate, a Delete or a policy would match.

use holdfast_error::Error;
use holdfast_proto::{peer::query_shard_request::Query, v1};
use holdfast_request::Call;

use crate::{
    facade::Cache,
    fanout::preview::EXAMPLES_MAX,
    read::options::{ConsistencyParams, ReadOptions},
    target::PreviewTarget,
};

impl Cache {
    pub async fn preview(
        &self,
        request: v1::PreviewRequest,
        call: &Call,
    ) -> Result<v1::PreviewResponse, Error> {
        PreviewTarget::try_from(request.target.clone())?;
        let options = ReadOptions::parse(ConsistencyParams::from(&request))?;
        let (router, fanout) = (self.router(), self.fanout());
        let peers = router.require_peers()?;
        self.flush_fills(b"", call).await;
        let query = Query::Preview(v1::PreviewRequest {
            target: request.target,
            ..Default::default()
        });
        let answers = fanout.query_all(None, &query, &options, &call.deadline);
        let answers = answers.await?;
        let positions = answers.iter().map(|answer| answer.position);
        let (replica, token) = router.merge_positions(&peers, router.first_replica(), positions);
        let stale = answers.iter().any(|answer| answer.response.is_stale);
        let mut totals = v1::PreviewResponse {
            replica: Some(v1::Replica { stale, ..replica }),
            token: token.encode(),
            ..Default::default()
        };
        for shard in answers.into_iter().filter_map(|it| it.response.preview) {
            totals.entries += shard.entries;
            totals.fresh += shard.fresh;
            totals.size_bytes += shard.size_bytes;
            totals.examples.extend(shard.examples);
        }
        totals.examples.truncate(EXAMPLES_MAX);
        Ok(totals)
    }
}
