//! Grants and rate limits apply to every key and every write of a transaction.

use anyhow::ensure;
use holdfast_proto::{
    reason,
    v1::{self, txn_compare::Condition},
};
use holdfast_tests::cluster::Setup;

use super::{TxnWire, add, compare, delete, get, incr, operation, refusal, set, then};
use crate::{api::security::hash, in_process};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_needs_its_grant_and_every_write_is_charged() -> anyhow::Result<()> {
    let [app, slow, ops] = ["app", "slow", "ops"].map(hash);
    let auth = format!(
        "auth:
  clients:
    app: {{token_sha256: ['{app}'], read: ['r/*', 'rw/*'], write: ['w/*', 'rw/*']}}
    slow: {{token_sha256: ['{slow}'], read: ['*'], write: ['*'], rate: 1/h, burst: 5}}
    ops: {{token_sha256: ['{ops}'], read: ['*'], write: ['*'], admin: true}}
"
    );
    let setup = Setup {
        token: "ops".into(),
        ..in_process().nodes(1, 1).extra(auth)
    };
    let cluster = setup.start().await?;
    let [app, slow] = ["app", "slow"].map(|token| TxnWire {
        token: Some(token),
        ..TxnWire::to(&cluster, 0)
    });

    let allowed = || then([add("rw/n", 1), get("r/1"), set("w/1", "v"), delete("w/2")]);
    let compares = |key| v1::TxnRequest {
        compare: vec![compare(key, Condition::Exists(false))],
        ..allowed()
    };
    ensure!(app.txn(compares("r/1")).await?.succeeded);
    ensure!(refusal(app.txn(compares("w/1")).await)?.reason == reason::PERMISSION_DENIED);
    for forbidden in [get("w/1"), set("r/1", "v"), add("r/1", 1), add("w/1", 1)] {
        // The branch that would not run counts too.
        let request = v1::TxnRequest {
            otherwise: vec![operation(forbidden)],
            ..allowed()
        };
        let error = refusal(app.txn(request).await)?;
        ensure!(error.reason == reason::PERMISSION_DENIED, "{error:?}");
        ensure!(error.metadata(reason::APPLIED) == reason::APPLIED_NO);
    }
    ensure!(refusal(app.incr(incr("w/n")).await)?.reason == reason::PERMISSION_DENIED);
    ensure!(refusal(app.values(&["r/1", "w/1"]).await)?.reason == reason::PERMISSION_DENIED);
    let anonymous = TxnWire::to(&cluster, 0).incr(incr("rw/n")).await;
    ensure!(refusal(anonymous)?.reason == reason::UNAUTHENTICATED);

    slow.txn(allowed()).await?;
    ensure!(refusal(slow.txn(allowed()).await)?.reason == reason::RATE_LIMITED);
    ensure!(app.values(&["rw/n"]).await? == ["2"]);
    cluster.stop().await
}
