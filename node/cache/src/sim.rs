//! Lets the simulation in `tests/sim` write batches without a connection.

use holdfast_error::Error;
use holdfast_proto::v1;
use holdfast_request::Call;

use crate::{
    Acknowledged,
    facade::Cache,
    write::{Mutation, WriteOrder},
};

impl Cache {
    /// Writes `requests` in order, as a batch on an `Exchange` stream does.
    pub async fn set_batch(
        &self,
        requests: Vec<v1::SetRequest>,
        call: &Call,
    ) -> Vec<Result<Acknowledged<v1::SetResponse>, Error>> {
        let mutations = requests.into_iter().map(Mutation::Set).collect();
        let writes = self.writes();
        let results = writes.write_batch(mutations, WriteOrder::Sequential, &call.deadline);
        let results = results.await.into_iter();
        results.map(|result| result.map(Into::into)).collect()
    }
}
