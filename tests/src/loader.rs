//! A scriptable gRPC loader that records its calls. It keeps its address across restarts, and
//! killing it closes its connections.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use holdfast_proto::v1::load_batch_result::Result as OfKey;
use holdfast_proto::v1::load_response::Result as Loaded;
use holdfast_proto::v1::loader_service_server::{LoaderService, LoaderServiceServer};
use holdfast_proto::v1::{
    LoadBatchRequest, LoadBatchResponse, LoadBatchResult, LoadError, LoadRequest, LoadResponse,
};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tonic::metadata::MetadataMap;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::cluster::free_ports;

pub struct Loader {
    address: SocketAddr,
    tls: Option<ServerTlsConfig>,
    shared: Arc<Shared>,
    /// Its connections are tasks of its own: they end with it.
    running: Option<Runtime>,
}

/// A recorded call.
#[derive(Debug, Clone)]
pub struct Call {
    pub metadata: MetadataMap,
    /// The connection's remote address.
    pub from: Option<SocketAddr>,
    pub requests: Vec<LoadRequest>,
    pub is_batch: bool,
}

type Answers = dyn Fn(&LoadRequest) -> Result<LoadResponse, Status> + Send + Sync;

struct Shared {
    answers: Mutex<Arc<Answers>>,
    calls: Mutex<Vec<Call>>,
    hangs: Mutex<bool>,
    has_batches: Mutex<bool>,
}

/// A response with this value and no metadata.
pub fn value(body: impl Into<bytes::Bytes>) -> LoadResponse {
    LoadResponse {
        result: Some(Loaded::Value(body.into())),
        ..Default::default()
    }
}

impl Loader {
    /// Answers each key with the key itself.
    pub fn start() -> anyhow::Result<Self> {
        Self::with(None)
    }

    pub fn with(tls: Option<ServerTlsConfig>) -> anyhow::Result<Self> {
        let mut loader = Self::down(tls)?;
        loader.resume()?;
        Ok(loader)
    }

    /// Creates the loader without starting it.
    pub fn down(tls: Option<ServerTlsConfig>) -> anyhow::Result<Self> {
        let shared = Shared {
            answers: Mutex::new(Arc::new(|request| Ok(value(request.key.clone())))),
            calls: Mutex::default(),
            hangs: Mutex::new(false),
            has_batches: Mutex::new(true),
        };
        Ok(Self {
            address: free_ports(1)?[0],
            tls,
            shared: Arc::new(shared),
            running: None,
        })
    }

    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
    }

    /// Sets the response for later calls. In a batch, an error applies only to its key.
    pub fn respond(
        &self,
        answer: impl Fn(&LoadRequest) -> Result<LoadResponse, Status> + Send + Sync + 'static,
    ) {
        *self.shared.answers.lock() = Arc::new(answer);
    }

    /// Sets whether calls are accepted but never answered.
    pub fn hang(&self, hangs: bool) {
        *self.shared.hangs.lock() = hangs;
    }

    /// Disables batch calls, like a loader that does not implement them.
    pub fn without_batches(&self) {
        *self.shared.has_batches.lock() = false;
    }

    pub fn calls(&self) -> Vec<Call> {
        self.shared.calls.lock().clone()
    }

    pub fn last_call(&self) -> anyhow::Result<Call> {
        self.calls().pop().context("no call")
    }

    /// Stops the server. Blocks the thread until all its connections are closed.
    pub fn kill(&mut self) {
        if let Some(running) = self.running.take() {
            let _ = std::thread::spawn(move || drop(running)).join();
        }
    }

    pub fn resume(&mut self) -> anyhow::Result<()> {
        let running = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let mut server = Server::builder();
        if let Some(tls) = &self.tls {
            server = server.tls_config(tls.clone())?;
        }
        let service = LoaderServiceServer::new(Service(self.shared.clone()));
        let service = service.max_encoding_message_size(usize::MAX);
        let incoming = {
            let _inside = running.enter();
            TcpIncoming::bind(self.address)?
        };
        running.spawn(server.add_service(service).serve_with_incoming(incoming));
        self.running = Some(running);
        Ok(())
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        self.kill();
    }
}

struct Service(Arc<Shared>);

impl Service {
    async fn take<T>(&self, request: &Request<T>, requests: Vec<LoadRequest>, is_batch: bool) {
        self.0.calls.lock().push(Call {
            metadata: request.metadata().clone(),
            from: request.remote_addr(),
            requests,
            is_batch,
        });
        if *self.0.hangs.lock() {
            std::future::pending::<()>().await;
        }
    }

    fn load(&self, request: &LoadRequest) -> Result<LoadResponse, Status> {
        let answers = self.0.answers.lock().clone();
        answers(request)
    }
}

#[tonic::async_trait]
impl LoaderService for Service {
    async fn load(&self, request: Request<LoadRequest>) -> Result<Response<LoadResponse>, Status> {
        self.take(&request, vec![request.get_ref().clone()], false)
            .await;
        Service::load(self, request.get_ref()).map(Response::new)
    }

    async fn load_batch(
        &self,
        request: Request<LoadBatchRequest>,
    ) -> Result<Response<LoadBatchResponse>, Status> {
        let requests = request.get_ref().requests.clone();
        self.take(&request, requests.clone(), true).await;
        if !*self.0.has_batches.lock() {
            return Err(Status::unimplemented("no such method"));
        }
        let results = requests.into_iter().map(|request| LoadBatchResult {
            result: Some(match Service::load(self, &request) {
                Ok(response) => OfKey::Response(response),
                Err(status) => OfKey::Error(LoadError {
                    code: status.code().into(),
                    retry_after: None,
                }),
            }),
            key: request.key,
        });
        let results = results.collect();
        Ok(Response::new(LoadBatchResponse { results }))
    }
}
