//! The OpenTelemetry resource that describes this process.
//!
//! The SDK's own detectors neither percent-decode `OTEL_RESOURCE_ATTRIBUTES` nor let
//! `OTEL_SERVICE_NAME` take precedence over it, as the specification requires.

use opentelemetry::KeyValue;
use opentelemetry_sdk::{Resource, resource::TelemetryResourceDetector};
use percent_encoding::percent_decode_str;

use crate::SERVICE_NAME;

pub(crate) fn from_env() -> Resource {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    build(
        &variable("OTEL_RESOURCE_ATTRIBUTES"),
        &variable("OTEL_SERVICE_NAME"),
    )
}

fn build(attributes: &str, service_name: &str) -> Resource {
    let pairs = attributes
        .split(',')
        .filter_map(|pair| pair.split_once('='));
    let mut builder = Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name(SERVICE_NAME)
        .with_attributes(pairs.map(|(key, value)| KeyValue::new(decode(key), decode(value))));
    if !service_name.is_empty() {
        builder = builder.with_service_name(service_name.to_owned());
    }
    builder.build()
}

/// Replaces invalid UTF-8, as W3C Baggage does, and keeps a `%` that begins no escape.
fn decode(text: &str) -> String {
    percent_decode_str(text.trim())
        .decode_utf8_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use opentelemetry::Key;

    use super::*;

    fn get(resource: &Resource, key: &'static str) -> String {
        resource.get(&Key::new(key)).unwrap().to_string()
    }

    #[test]
    fn attributes_are_percent_decoded_once() {
        let resource = build("team = a%2Cb%20%C3%A9+%2520 ,k%3D=x=y,share=5%,broken,", "");
        assert_eq!(get(&resource, "team"), "a,b é+%20");
        assert_eq!(get(&resource, "k="), "x=y");
        assert_eq!(get(&resource, "share"), "5%");
    }

    #[test]
    fn service_name_variable_overrides_the_attribute() {
        let name = |attributes, variable| get(&build(attributes, variable), "service.name");
        assert_eq!(name("peer.service.name=a", ""), "holdfastd");
        assert_eq!(name("service.name=a%20b", ""), "a b");
        assert_eq!(name("service.name=a", "b%20"), "b%20");
    }
}
