//! Stores a response under its variant's key, if another variant has become its URL's first response during the call.
//!
//! Until a URL has a response, nothing shows what it varies by, so the calls for all its variants have one key.

use holdfast_fetch::{
    FetchOutcome, FetchReport, Need,
    queue::{Flight, FlightRequest},
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::{Key, Revision};
use holdfast_upstream::{
    directives::millis,
    http::reverse::{Verdict, key},
};

use super::{
    OriginCalls,
    call::{Call, Purpose, ShardRevisions},
    entry::KeyShard,
    leader::LeaderLink,
    send::JudgedResponse,
    table::{Admission, ListedCall, Moment, Outcome, Received},
};

/// The place of a response that its call's key cannot take.
pub(super) struct VariantKey {
    key: Key,
    shard: KeyShard,
    /// The shard's revision when the call began.
    revision: Revision,
}

impl OriginCalls {
    pub(super) fn shard_revisions(&self) -> ShardRevisions {
        let held = self.node().replicas.held();
        let revisions = held
            .iter()
            .map(|replica| (replica.shard(), replica.applied().revision));
        ShardRevisions(revisions.collect())
    }
}

impl Call<'_> {
    /// Returns `None` if the response belongs under the call's key, or if this node lacks one of the two shards.
    pub(super) async fn variant_key(&self, judged: &JudgedResponse) -> Option<VariantKey> {
        let ListedCall { key, call, .. } = self.listed;
        let is_kept =
            matches!(judged.verdict, Verdict::Store | Verdict::Copy) && judged.unread.is_none();
        if !is_kept || self.live().is_some() || !matches!(self.purpose, Purpose::Read { .. }) {
            return None;
        }
        let first = self.calls.entry(key, self.shard.held()?, &self.rules);
        let first = first.await?.open_for(key, &call.request, &self.rules);
        let selection = first.live()?.other_selection(&call.request)?;
        let proxy = self.rules.proxy;
        let url = key::of_target(&proxy.name, &call.request.target);
        let account = proxy.account(&call.request.headers);
        // Under a variant's key, a response replaces one from before a change of `Vary`.
        if call.request.variant_key(&url, &account, b"") != *key {
            return None;
        }
        let key = call.request.variant_key(&url, &account, &selection);
        let shard = KeyShard::of(self.calls.node(), &key).filter(|shard| shard.is_held)?;
        let &(_, revision) = self.revisions.0.iter().find(|(id, _)| *id == shard.id)?;
        Some(VariantKey {
            key,
            shard,
            revision,
        })
    }

    /// Fills the variant's key in place of the call's. The readers of other requests find the response there.
    pub(super) async fn fill_variant(
        &self,
        variant: VariantKey,
        judged: JudgedResponse,
        mut link: LeaderLink,
    ) -> FetchReport {
        let VariantKey {
            key,
            shard,
            revision,
        } = variant;
        let own = &self.listed.call;
        link.end();
        own.publish(|progress| progress.is_committing = true);
        let proxies = self.calls.state();
        let Admission::Started(listed) = proxies.admit(&key, shard.id, &own.request, 0, None)
        else {
            return FetchOutcome::NotLeading.into();
        };

        let began_at = shard.replica.now().saturating_sub(millis(self.elapsed()));
        let call = Call {
            listed: &listed,
            flight: Flight::detached(FlightRequest::new(&key, &shard.replica, 0, Need::Anew)),
            shard,
            stored: None,
            way: self.way.clone(),
            start: Moment {
                at: self.start.at,
                log_time: began_at,
                revision,
            },
            began_at,
            revisions: ShardRevisions::default(),
            ..*self
        };
        let unshared = self.received(&judged, Disposition::Storable);
        let mut progress = listed.call.subscribe();
        let respond = async {
            let ended = progress.wait_for(|progress| progress.outcome.is_some());
            let outcome = ended.await.ok().and_then(|ended| ended.outcome.clone());
            own.respond(match outcome {
                Some(Outcome::Response(received)) => Received {
                    // The readers cannot take it from the entry of this call's key.
                    disposition: match received.disposition {
                        Disposition::Stored => Disposition::Storable,
                        other => other,
                    },
                    age_ms: received.age_ms,
                    ..unshared
                },
                _ => unshared,
            });
        };
        tokio::join!(call.fill(judged, LeaderLink::default()), respond);
        FetchOutcome::NotLeading.into()
    }
}
