//! Converts between API messages and REST's JSON, whose format [`holdfast_proto::json`] defines.

use holdfast_error::Error;
use holdfast_proto::{
    json::{Style, decode, descriptor, encode},
    reason,
};
use prost::Message;
use serde_json::{Map, Value};

/// Encodes `message`, whose type in `holdfast.v1` is `name`.
pub(crate) fn of(name: &str, message: &impl Message) -> Map<String, Value> {
    encode(name, message, Style::Rest).into()
}

/// Like `read`, for a URL query, where a single string stands for a list of one.
pub(crate) fn read_query<M: Message + Default>(
    name: &str,
    mut query: Map<String, Value>,
) -> Result<M, Error> {
    // Most GETs have no query, and reflection costs more than their lookup.
    if query.is_empty() {
        return Ok(M::default());
    }
    for field in descriptor(name).fields().filter(|field| field.is_list()) {
        if let Some(one) = query
            .get_mut(field.name())
            .filter(|value| value.is_string())
        {
            *one = Value::Array(vec![one.take()]);
        }
    }
    read(name, query)
}

/// Decodes `object` as the `holdfast.v1` message `name`.
pub(crate) fn read<M: Message + Default>(
    name: &str,
    object: Map<String, Value>,
) -> Result<M, Error> {
    decode(name, object).map_err(|invalid| {
        Error::new(reason::INVALID_FIELD, invalid.to_string()).with(reason::FIELD, invalid.field)
    })
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;
    use serde_json::json;

    use super::*;

    fn object(value: Value) -> Map<String, Value> {
        match value {
            Value::Object(object) => object,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn get_response_is_a_flat_object() {
        let last_error = v1::LastError {
            class: v1::FailureClass::Status as i32,
            status: 503,
            at: Some(prost_types::Timestamp {
                seconds: 1_700_000_000,
                nanos: 0,
            }),
            count: 2,
            next_attempt: None,
        };
        let answer = v1::Answer {
            value: Some("hello".into()),
            state: v1::State::StaleOnError as i32,
            version: u64::MAX,
            age_ms: 7,
            ttl_ms: Some(-3),
            stored: true,
            upstream: "profiles".into(),
            last_error: Some(last_error.into()),
            ..Default::default()
        };
        let response = v1::GetResponse {
            answer: Some(answer),
            replica: Some(v1::Replica {
                node_id: 2,
                role: v1::Role::Voter as i32,
                revision: 9,
                ..Default::default()
            }),
            token: vec![1, 1].into(),
            lease: None,
        };
        let expected = json!({
            "value": "hello", "state": "STALE_ON_ERROR", "version": u64::MAX, "age_ms": 7, "ttl_ms": -3, "expires_in_ms": null,
            "refresh_due": false, "refreshing": false, "stored": true, "upstream": "profiles",
            "last_error": {"class": "STATUS", "status": 503, "at": "2023-11-14T22:13:20.000Z", "count": 2, "next_attempt": null},
            "content_type": null,
            "replica": {"node_id": 2, "region": "", "role": "voter", "revision": 9, "replica_lag_ms": null, "stale": false},
            "token": "AQE",
        });
        assert_eq!(Value::Object(of("GetResponse", &response)), expected);
    }

    #[test]
    fn binary_fields_use_the_base64_suffix() {
        let entry = v1::ScanEntry {
            key: b"\xff".as_slice().into(),
            answer: Some(v1::Answer {
                value: Some(b"\xff\xfe".as_slice().into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let shown = of("ScanEntry", &entry);
        assert_eq!(
            (&shown["key_base64"], &shown["value_base64"]),
            (&json!("/w=="), &json!("//4="))
        );
        assert!(!shown.contains_key("key") && !shown.contains_key("value"));
    }

    #[test]
    fn request_parses_from_body_and_query_forms() {
        let request = v1::SetRequest {
            key: b"\xff\0".as_slice().into(),
            value: "value".into(),
            ttl: Some(prost_types::Duration {
                seconds: 90,
                nanos: 0,
            }),
            tags: vec!["a".into(), "b".into()],
            if_version: Some(u64::MAX),
            ..Default::default()
        };
        let written = json!({"key_base64": "/wA=", "value": "value", "ttl": "1m 30s", "tags": ["a", "b"], "if_version": u64::MAX});
        assert_eq!(
            read::<v1::SetRequest>("SetRequest", object(written)).unwrap(),
            request
        );
        // As a URL's query has it.
        let written = json!({"key_base64": "/wA=", "value": "value", "ttl": "90s", "tags": ["a", "b"], "if_version": "18446744073709551615"});
        assert_eq!(
            read::<v1::SetRequest>("SetRequest", object(written)).unwrap(),
            request
        );
    }

    #[test]
    fn postgres_timestamps_are_accepted() {
        let expiry = |text: &str| {
            let request = read::<v1::SetRequest>("SetRequest", object(json!({"expires_at": text})));
            request.unwrap().expires_at.unwrap().seconds
        };
        assert_eq!(expiry("2030-01-31T12:00:00Z"), 1_896_091_200);
        assert_eq!(expiry("2030-01-31 13:00:00+01"), 1_896_091_200);
        assert_eq!(expiry("2030-01-31 12:00:00"), 1_896_091_200);
    }

    #[test]
    fn error_in_a_transaction_names_the_operation() {
        for (op, field) in [
            (json!({"add": {"delta": 1.5}}), "then[1].add.delta"),
            (json!({"add": {"delta": u64::MAX}}), "then[1].add.delta"),
            (json!({"set": {"ttl": "9".repeat(5000)}}), "then[1].set.ttl"),
            (json!({"put": {}}), "then[1].put"),
            (json!("get"), "then[1]"),
        ] {
            let written = object(json!({"then": [{"get": {"key": "a"}}, op]}));
            let refused = read::<v1::TxnRequest>("TxnRequest", written).unwrap_err();
            assert_eq!(refused.metadata(reason::FIELD), Some(field));
            assert!(refused.to_string().len() < 200, "{refused}");
        }
    }

    #[test]
    fn zero_and_false_are_kept_where_they_differ_from_unset() {
        let incr = read::<v1::IncrRequest>("IncrRequest", object(json!({"delta": 0})));
        assert_eq!(incr.unwrap().delta, Some(0));
        let written = object(json!({"compare": [{"key": "a", "exists": false}]}));
        let txn = read::<v1::TxnRequest>("TxnRequest", written).unwrap();
        let absent = v1::txn_compare::Condition::Exists(false);
        assert_eq!(txn.compare[0].condition, Some(absent));
    }

    #[test]
    fn invalid_session_token_is_not_echoed() {
        let written = object(json!({"token": "hunter2!"}));
        let refused = read::<v1::GetRequest>("GetRequest", written).unwrap_err();
        assert_eq!(refused.metadata(reason::FIELD), Some("token"));
        assert!(!refused.to_string().contains("hunter2"), "{refused}");
    }

    #[test]
    fn invalid_field_is_rejected_by_name() {
        for (written, field) in [
            (json!({"kye": "a"}), "kye"),
            (json!({"key": 1}), "key"),
            (json!({"key_base64": "%"}), "key_base64"),
            (json!({"ttl": "60"}), "ttl"),
            (json!({"ttl": 60}), "ttl"),
            (json!({"ttl": "10M"}), "ttl"),
            (json!({"expires_at": "soon"}), "expires_at"),
            (json!({"if_absent": "yes"}), "if_absent"),
            (json!({"if_version": -1}), "if_version"),
            (json!({"tags": [1]}), "tags"),
            (json!({"tags_base64": ["a"]}), "tags_base64"),
            (json!({"request_id": {"sqe": 1}}), "request_id.sqe"),
            (json!({"request_id": "a"}), "request_id"),
        ] {
            let refused = read::<v1::SetRequest>("SetRequest", object(written.clone()));
            let refused = refused.unwrap_err();
            assert_eq!(refused.metadata(reason::FIELD), Some(field), "{written}");
            assert_eq!(refused.reason(), reason::INVALID_FIELD);
        }
        let both = json!({"key": "a", "tag": "b"});
        let both = read::<v1::DeleteRequest>("DeleteRequest", object(both)).unwrap_err();
        assert!(both.to_string().contains("at most one of"), "{both}");
    }
}
