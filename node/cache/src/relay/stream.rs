//! The streams that carry this node's calls to the holders, one for each.

use std::{collections::HashMap, sync::Arc};

use futures::StreamExt as _;
use holdfast_proto::peer::{KeyCall, KeyReply, RelayRequest, RelayResponse};
use holdfast_raft::{CallError, Deadline, PeerStream, Peers, Replicas, task};
use holdfast_upstream::directives::millis;
use parking_lot::RwLock;
use tokio::sync::oneshot;

#[derive(Default)]
pub(crate) struct HolderStreams(RwLock<HashMap<u64, Arc<HolderStream>>>);

type HolderStream = PeerStream<KeyCall, oneshot::Sender<KeyReply>>;

impl HolderStreams {
    pub(crate) async fn call(
        &self,
        replicas: &Replicas,
        holder: u64,
        mut call: KeyCall,
        deadline: &Deadline,
    ) -> Result<KeyReply, CallError> {
        call.timeout_ms = millis(deadline.left());
        let known = self.0.read().get(&holder).cloned();
        let mut stream = known.map_or_else(|| self.open(replicas, holder), Ok)?;
        let (_, reply) = match stream.call(call) {
            Ok(queued) => queued,
            Err(call) => {
                stream = self.open(replicas, holder)?;
                let why = "the stream to the holder is full or has failed";
                let queued = stream.call(call);
                queued.map_err(|_| CallError::NeverSent(why.to_owned()))?
            }
        };
        stream.reply(reply, deadline).await
    }

    /// Returns the holder's stream, after replacing it if it is closed.
    fn open(&self, replicas: &Replicas, holder: u64) -> Result<Arc<HolderStream>, CallError> {
        let no_cluster = || CallError::NeverSent("this node belongs to no cluster".to_owned());
        let peers = replicas.peers().ok_or_else(no_cluster)?;
        let mut streams = self.0.write();
        streams.retain(|_, stream| !stream.is_closed());
        let stream = streams.entry(holder).or_insert_with(|| {
            let stream = Arc::<HolderStream>::default();
            task::spawn(run(stream.clone(), peers, holder));
            stream
        });
        Ok(stream.clone())
    }
}

/// Ends when the stream fails, or is closed and has no caller left.
async fn run(stream: Arc<HolderStream>, peers: Arc<Peers>, holder: u64) {
    let sender = peers.clone();
    let messages = stream.clone().batches().map(move |batch| RelayRequest {
        header: Some(sender.header(holder, 0)),
        calls: batch.calls,
    });
    let receive = |message: RelayResponse| {
        stream.deliver(message.replies.into_iter().map(|reply| (reply.id, reply)));
    };
    tokio::select! {
        // The callers get the error.
        _ = stream.run(peers.open_relay(holder, messages), receive) => {}
        () = stream.retire() => {}
    }
}
