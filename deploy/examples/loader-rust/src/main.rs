//! A loader: the prices of a shop, which only this program knows. Takes the address to listen on.

#![forbid(unsafe_code)]

use std::{collections::HashMap, env, error::Error};

use holdfast_proto::v1::{
    LoadBatchRequest, LoadBatchResponse, LoadBatchResult, LoadRequest, LoadResponse,
    load_batch_result, load_response,
    loader_service_server::{LoaderService, LoaderServiceServer},
};
use tonic::{Request, Response, Status, transport::Server};

struct Price {
    cents: u32,
    /// Another one with each change.
    version: u32,
}

struct Prices(HashMap<&'static str, Price>);

impl Prices {
    /// Of `price/tea` the policy's pattern, `price/*`, has captured `tea`.
    fn find(&self, request: &LoadRequest) -> Option<&Price> {
        let article = request.captures.first()?;
        self.0.get(std::str::from_utf8(article).ok()?)
    }

    fn load(&self, request: &LoadRequest) -> LoadResponse {
        let Some(Price { cents, version }) = self.find(request) else {
            return LoadResponse {
                result: Some(load_response::Result::NotFound(true)),
                ..Default::default()
            };
        };
        let etag = format!("version {version}");
        let result = match request.etag == etag {
            true => load_response::Result::NotModified(true),
            false => load_response::Result::Value(format!(r#"{{"cents": {cents}}}"#).into()),
        };
        LoadResponse {
            result: Some(result),
            content_type: "application/json".into(),
            ttl: Some(prost_types::Duration {
                seconds: 60,
                nanos: 0,
            }),
            tags: vec!["prices".into()],
            etag,
            ..Default::default()
        }
    }
}

#[tonic::async_trait]
impl LoaderService for Prices {
    async fn load(&self, request: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        Ok(Response::new(Prices::load(self, request.get_ref())))
    }

    /// Where the prices are in a database, this is one query.
    async fn load_batch(
        &self,
        request: Request<LoadBatchRequest>,
    ) -> Result<Response<LoadBatchResponse>, Status> {
        let requests = request.into_inner().requests;
        let results = requests.into_iter().map(|request| LoadBatchResult {
            result: Some(load_batch_result::Result::Response(Prices::load(
                self, &request,
            ))),
            key: request.key,
        });
        Ok(Response::new(LoadBatchResponse {
            results: results.collect(),
        }))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = env::args().nth(1).unwrap_or("127.0.0.1:50051".into());
    let price = |cents, version| Price { cents, version };
    let prices = Prices(HashMap::from([
        ("tea", price(350, 1)),
        ("coffee", price(420, 7)),
    ]));
    println!("loads prices at {address}");
    let server = Server::builder().add_service(LoaderServiceServer::new(prices));
    Ok(server.serve(address.parse()?).await?)
}
