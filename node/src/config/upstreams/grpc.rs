//! Parses `grpc` upstreams.

use super::{
    Kind, UpstreamContext,
    http::{headers, tls},
};
use crate::{
    config::{
        fields::{Fields, SectionKeys},
        tls,
    },
    upstream::{
        Spec,
        grpc::{GrpcSpec, LoaderUrl},
    },
};

pub(super) const KIND: Kind = Kind {
    name: "grpc",
    keys: &GRPC,
    needs: "grpc: {url: …}",
    has_batches: true,
    read,
};
pub(in crate::config) const GRPC: SectionKeys = SectionKeys {
    built: &["url", "metadata", "tls"],
    not_built: &[],
};

fn read(mut grpc: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    let problems = grpc.problems;
    if !grpc.has("url") {
        let reason = format!("upstream `{}` has no `url`", context.upstream);
        problems.add(&context.place, reason);
    }
    let url = grpc.parsed("url", LoaderUrl::parse);
    let metadata = headers(
        grpc.full("metadata"),
        grpc.take("metadata"),
        context.secrets,
        problems,
    );
    let (place, has_tls) = (grpc.place_of("tls"), grpc.has("tls"));
    let tls = tls(grpc.section("tls", &tls::UPSTREAM));
    let url = url?.value;
    if has_tls && !url.is_encrypted() {
        let reason = format!(
            "`{}` has no effect with an http:// URL; use https://",
            grpc.full("tls")
        );
        problems.add(&place, reason);
    }
    Some(Spec::Grpc(Box::new(GrpcSpec {
        url,
        metadata,
        tls,
        bounds: context.bounds,
    })))
}
