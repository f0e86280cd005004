//! Groups upstreams by the connection on which their change notifications arrive.

use std::sync::{Arc, atomic::Ordering};

use futures::{StreamExt as _, stream::BoxStream};

use crate::{Upstream, UpstreamEvent, postgres::Listener};

/// The change notifications of one upstream, or of all that listen to one channel for tags.
pub struct ChangeFeed {
    pub upstreams: Vec<Arc<Upstream>>,
    /// Each event with the index of its upstream. A tag appears once, and concerns all of them.
    pub events: BoxStream<'static, (usize, UpstreamEvent)>,
}

impl ChangeFeed {
    /// Returns feeds that include each upstream with notifications once.
    pub fn of_all<'u>(upstreams: impl Iterator<Item = &'u Arc<Upstream>>) -> Vec<Self> {
        let mut groups: Vec<Vec<Arc<Upstream>>> = Vec::new();
        for upstream in upstreams {
            match groups
                .iter_mut()
                .find(|group| share_tags(&group[0], upstream))
            {
                Some(group) => group.push(upstream.clone()),
                None => groups.push(vec![upstream.clone()]),
            }
        }
        groups.into_iter().filter_map(Self::of_group).collect()
    }

    fn of_group(upstreams: Vec<Arc<Upstream>>) -> Option<Self> {
        let events = if let [upstream] = &upstreams[..] {
            upstream.events()?.map(|event| (0, event)).boxed()
        } else {
            let mut subscribers = Vec::new();
            for upstream in &upstreams {
                subscribers.push(upstream.source.changes().subscriber()?.clone());
                upstream.has_notifications.store(true, Ordering::Relaxed);
            }
            Listener::new(subscribers).events().boxed()
        };
        Some(Self { upstreams, events })
    }
}

fn share_tags(one: &Upstream, other: &Upstream) -> bool {
    let subscribers = one
        .source
        .changes()
        .subscriber()
        .zip(other.source.changes().subscriber());
    subscribers.is_some_and(|(one, other)| one.shares_tags_with(other))
}
