//! Deletes a proxy's entries that its settings no longer allow: those whose stored request holds what is
//! now a credential, and copies beyond its `fallback`.
//!
//! The proxy already takes such an entry for absent. The deletion hides it from the other protocols, and
//! from later exports and backups.

use std::{io, sync::Arc};

use bytes::Bytes;
use holdfast_policy::{proxy::ProxySettings, rules::Rules};
use holdfast_proto::{
    Key,
    peer::{self, txn_op},
    v1::txn_compare::Condition,
};
use holdfast_raft::{Replica, ScanContent, View};
use holdfast_upstream::http::reverse::{
    Fallback, RESPONSE_TYPE, StoredResponse, is_copy, is_response,
};

use crate::commands::{commit, write_if};

/// Describes the settings that forbid entries, so that a reload can tell whether they have changed.
pub(crate) fn describe_restrictions(rules: &Rules) -> String {
    let describe = |proxy: &Arc<ProxySettings>| {
        let http = rules.upstream(&proxy.upstream).and_then(|it| it.http());
        let of_upstream = Vec::from_iter(http.iter().flat_map(|it| it.credentials.added_names()));
        format!("{proxy:?} {of_upstream:?}")
    };
    rules
        .policy_set()
        .node
        .proxies
        .iter()
        .map(describe)
        .collect()
}

/// Deletes the forbidden ones of `entries`, unless they have been written since.
pub(crate) async fn delete_forbidden(
    rules: &Rules,
    replica: &Replica,
    entries: &[(Key, View)],
) -> io::Result<()> {
    for (key, view) in entries {
        if is_forbidden(rules, replica, key, view).await? {
            let delete = txn_op::Op::Delete(peer::Delete {
                key: key.as_bytes().clone(),
            });
            let op = write_if(key, Condition::VersionEquals(view.version()), delete);
            commit(replica, op).await.map_err(io::Error::other)?;
        }
    }
    Ok(())
}

/// Reads the value only if the record and the settings leave the answer open.
async fn is_forbidden(
    rules: &Rules,
    replica: &Replica,
    key: &Key,
    view: &View,
) -> io::Result<bool> {
    let Some((proxy, policy)) = rules.policy_set().proxy_of(key).zip(rules.policy(key)) else {
        return Ok(false);
    };
    let Some(http) = rules.upstream(&proxy.upstream).and_then(|it| it.http()) else {
        return Ok(false);
    };
    let is_fetched = is_response(view.content_type()) || view.failure().is_some();
    if is_fetched && proxy.shows_secret(key) {
        return Ok(true);
    }
    let is_copy = is_copy(view.content_type());
    if is_copy
        && (proxy.fallback == Fallback::None || proxy.bypass.matches_path(&key[proxy.name.len()..]))
    {
        return Ok(true);
    }
    if !is_copy && view.content_type() != RESPONSE_TYPE {
        return Ok(false);
    }
    // Unlike a read, a scan displaces nothing from memory.
    let scan = replica
        .scan(key.as_bytes().clone(), Bytes::new(), 1, ScanContent::Values)
        .await?;
    let value = scan
        .entries
        .first()
        .filter(|(found, _)| found == key)
        .and_then(|(_, it)| it.value());
    let response =
        value.and_then(|it| StoredResponse::of_entry(key, (view.content_type(), &it), None));
    Ok(response.is_some_and(|it| {
        proxy.holds_credential(http, it.request_text())
            || proxy.shows_secret(it.request_text().target().as_bytes())
            || (is_copy && !proxy.allows_copy(key, &it, policy))
    }))
}
