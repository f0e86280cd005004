//! Invalid requests and failed operations name their field and change nothing.

use anyhow::{Context, ensure};
use holdfast_proto::{
    reason,
    v1::{self, txn_op::Op},
};

use super::{TxnWire, add, bytes, get, incr, operation, refusal, request_id, set, then};
use crate::in_process;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_transaction_names_its_field() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let wire = TxnWire::to(&cluster, 0);
    let valid = || then([set("k", "v")]);
    let second = |op| then([set("k", "v"), op]);
    let contradiction = Op::Set(v1::TxnSet {
        key: bytes("k"),
        if_absent: true,
        if_present: true,
        ..Default::default()
    });
    let no_condition = v1::TxnCompare {
        key: bytes("k"),
        condition: None,
    };
    let too_large = "x".repeat((1 << 20) + 1);
    let cases = [
        (v1::TxnRequest::default(), "then"),
        (then(vec![set("k", "v"); 1025]), "then"),
        (second(set("", "v")), "then[1].set.key"),
        (second(add(&"k".repeat(1025), 1)), "then[1].add.key"),
        (second(contradiction), "then[1].set.if_present"),
        (second(set("k", &too_large)), "then[1].set.value"),
        (
            v1::TxnRequest {
                otherwise: vec![operation(get("k")), v1::TxnOp::default()],
                ..valid()
            },
            "otherwise[1]",
        ),
        (
            v1::TxnRequest {
                compare: vec![no_condition],
                ..valid()
            },
            "compare[0].condition",
        ),
        (
            v1::TxnRequest {
                on_error: 9,
                ..valid()
            },
            "on_error",
        ),
    ];
    for (request, field) in cases {
        let error = refusal(wire.txn(request).await).context(field)?;
        ensure!(error.metadata(reason::FIELD) == field, "{error:?}");
        ensure!(error.metadata(reason::APPLIED) == reason::APPLIED_NO);
        ensure!(
            field == "then" || error.message.starts_with(field),
            "{error:?}"
        );
    }
    let no_ttl = v1::IncrRequest {
        ttl: Some(prost_types::Duration::default()),
        ..incr("k")
    };
    ensure!(refusal(wire.incr(no_ttl).await)?.metadata(reason::FIELD) == "ttl");
    for keys in [&[][..], &["k", ""], &["k"; 1001]] {
        ensure!(refusal(wire.values(keys).await)?.metadata(reason::FIELD) == "keys");
    }
    ensure!(wire.values(&["k"]).await? == ["-"]);
    ensure!(wire.txn(then(vec![add("n", 1); 1024])).await?.results[1023].number == 1024);

    cluster.wire(0)?.set("k", "v", request_id(1)).await?;
    let reused = v1::IncrRequest {
        request_id: request_id(1),
        ..incr("n")
    };
    ensure!(refusal(wire.incr(reused).await)?.metadata(reason::FIELD) == "request_id");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_operation_aborts_unless_the_request_continues() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let wire = TxnWire::to(&cluster, 0);
    let large = "x".repeat(1 << 20);
    let stored = [set("text", "abc"), add("max", i64::MAX), set("big", &large)];
    wire.txn(then(stored)).await?;
    let append = Op::Append(v1::TxnAppend {
        key: bytes("big"),
        value: bytes("x"),
        ttl: None,
    });
    let failures = [
        (add("text", 1), reason::NOT_INTEGER),
        (add("max", 1), reason::OVERFLOW),
        (append, reason::TOO_LARGE),
    ];
    for (continued, (op, wanted)) in (1..).zip(failures) {
        let mut request = then([add("n", 1), op]);
        let error = refusal(wire.txn(request.clone()).await)?;
        ensure!(error.reason == wanted, "{error:?}");
        ensure!(error.metadata(reason::FIELD) == "then[1]");
        ensure!(error.metadata(reason::APPLIED) == reason::APPLIED_NO);

        request.set_on_error(v1::OnError::Continue);
        let results = wire.txn(request).await?.results;
        ensure!(results[0].number == continued, "{results:?}");
        ensure!(results[1].error.as_ref().context("no error")?.reason == wanted);
    }
    ensure!(refusal(wire.incr(incr("text")).await)?.reason == reason::NOT_INTEGER);

    let too_much = then([add("n", 1)].into_iter().chain(vec![get("big"); 9]));
    ensure!(refusal(wire.txn(too_much).await)?.reason == reason::TOO_LARGE);
    ensure!(refusal(wire.values(&["big"; 9]).await)?.reason == reason::TOO_LARGE);
    ensure!(wire.values(&["n", "text"]).await? == ["3", "abc"]);
    cluster.stop().await
}
