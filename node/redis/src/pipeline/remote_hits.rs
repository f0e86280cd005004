//! Answers leading GETs whose keys other nodes hold, with one round trip to each holder, for as long as
//! their answers are plain. The other commands are left in the input, as in `hits`.

use std::{io, sync::Arc};

use bytes::Bytes;
use holdfast_cache::{
    dispatch::SMALL_VALUE_BYTES,
    read::remote_hits::{RemoteHit, RemoteHits},
};
use holdfast_proto::{Token, peer::RelayedHits};
use holdfast_request::{Admission, Operation, ReplySpace};
use holdfast_telemetry::methods::Method;

use super::{
    FLUSH_BYTES, Pipeline,
    hits::{HitWriter, read_header, readable_key},
};
use crate::input::CommandKind;

/// The GETs of one round trip.
const GETS_MAX: usize = 128;

/// Consecutive GETs at the start of the input.
struct LeadingGets {
    keys: Vec<Bytes>,
    /// The offset in the input at which each command ends.
    ends: Vec<usize>,
}

impl Pipeline {
    /// Returns whether the next command is a GET of a key that this node does not hold. A cluster client
    /// may have to be redirected instead.
    pub(super) fn begins_with_remote_get(&self) -> bool {
        self.may_answer_hits()
            && self.redirector.is_none()
            && self.session.is_readable()
            && next_get(&mut self.input.unparsed(), &self.admission)
                .is_some_and(|key| self.resp.cache.router().is_remote(key))
    }

    /// Returns false if the next command must take the full read path.
    pub(super) async fn answer_remote_hits(&mut self) -> io::Result<bool> {
        let admission = self.session.admission();
        let gets = LeadingGets::of(self.input.unparsed(), &admission);
        let mut hits = RemoteHits::plan(self.resp.cache.router(), &gets.keys);
        let is_all = gets.ends.last() == Some(&self.input.unparsed().len());
        if !hits.is_worthwhile(self.resp.cache.remote(), is_all) {
            return Ok(false);
        }
        self.flush().await?;
        self.session.cover_applied_writes();
        let token = self.session.read_token(Some(&gets.keys));
        self.ask_holders(&mut hits, token.clone()).await;

        let mut space = ReplySpace::default();
        let answered = self.write_answers(&gets, &hits, &token, &admission, &mut space);
        let operation = space.take();
        if operation.is_some() || self.output.len() >= FLUSH_BYTES {
            self.flush().await?;
        }
        self.was_declined = answered < gets.keys.len();
        Ok(!self.was_declined)
    }

    async fn ask_holders(&mut self, hits: &mut RemoteHits, token: Bytes) {
        let request = RelayedHits {
            keys: Vec::new(),
            token,
            value_bytes_max: SMALL_VALUE_BYTES as u64,
            total_bytes_max: FLUSH_BYTES as u64,
        };
        let (_in_flight, is_authenticated) = self.begin(CommandKind::Read);
        let timeout = self.session.deadline.left();
        if !timeout.is_zero()
            && let Ok(operation) =
                Operation::try_start(self.session.admission(), Method::GET, Some(timeout))
        {
            let (operation, cache) = (Arc::new(operation), &self.resp.cache);
            let asked = operation.wait(async {
                let deadline = &operation.call().deadline;
                hits.ask(cache.remote(), request, deadline).await;
                Ok(())
            });
            let (_, started) = self.input.run(asked, is_authenticated).await;
            self.session.has_stalled |= operation.call().deadline.has_passed();
            self.account(CommandKind::Read, started);
        }
    }

    /// Returns how many commands were answered.
    fn write_answers(
        &mut self,
        gets: &LeadingGets,
        hits: &RemoteHits,
        token: &[u8],
        admission: &Admission,
        space: &mut ReplySpace,
    ) -> usize {
        let mut token = Token::decode(token).ok().flatten().unwrap_or_default();
        self.output.reserve();
        let batch = self.resp.cache.hits().batch(&token);
        let mut writer = HitWriter::new(
            batch,
            admission,
            space,
            &mut self.output,
            self.session.protocol,
        );
        let (mut answered, mut routed) = (0, 0);
        for (key, hit) in gets.keys.iter().zip(hits.answers()) {
            let done = match hit {
                RemoteHit::Local => writer.local_get(key),
                RemoteHit::Value(value) => writer.remote_get(key, Some(value)),
                RemoteHit::Miss => writer.remote_get(key, None),
            };
            if done.is_none() {
                break;
            }
            answered += 1;
            routed += usize::from(!matches!(hit, RemoteHit::Local));
        }
        writer.finish(&self.resp, &mut token);
        drop(writer);
        if let Some(&bytes) = gets.ends[..answered].last() {
            self.session.saw(&token.encode());
            hits.tokens().for_each(|token| self.session.saw(token));
            self.resp.cache.remote().count_routed(routed);
            self.consume_hits(bytes);
        }
        answered
    }
}

impl LeadingGets {
    /// Takes only reads that the client is entitled to, so that others cost the holders nothing.
    fn of(input: &[u8], admission: &Admission) -> Self {
        let (mut rest, most) = (input, admission.requests_left().min(GETS_MAX));
        let (mut keys, mut ends) = (Vec::with_capacity(most), Vec::with_capacity(most));
        while keys.len() < most
            && let Some(key) = next_get(&mut rest, admission)
        {
            keys.push(key);
            ends.push(input.len() - rest.len());
        }
        // The keys share one copy, because the input cannot be borrowed while the holders are asked.
        let copy = Bytes::copy_from_slice(&input[..ends.last().copied().unwrap_or(0)]);
        let copy_of = |(key, end): (&&[u8], &usize)| {
            let end = end - b"\r\n".len();
            copy.slice(end - key.len()..end)
        };
        let keys = keys.iter().zip(&ends).map(copy_of).collect();
        Self { keys, ends }
    }
}

/// Takes a GET from `input`, and returns its key.
fn next_get<'k>(input: &mut &'k [u8], admission: &Admission) -> Option<&'k [u8]> {
    read_header(input).filter(|(is_mget, _)| !is_mget)?;
    readable_key(input, admission)
}
