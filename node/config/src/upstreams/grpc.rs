//! Parses `grpc` upstreams.

use holdfast_upstream::{
    Spec,
    grpc::{GrpcSpec, LoaderUrl},
};

use super::{Kind, UpstreamContext, http::headers};
use crate::{
    fields::{Fields, SectionKeys},
    tls,
};

pub(super) const KIND: Kind = Kind {
    name: "grpc",
    keys: &GRPC,
    needs: "grpc: {url: …}",
    has_batches: true,
    read,
};
pub(crate) const GRPC: SectionKeys = SectionKeys::new(&["url", "metadata", "tls"]);

fn read(mut grpc: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    context.require(&grpc, "url");
    let url = grpc.parsed("url", LoaderUrl::parse);
    let metadata = headers(&mut grpc, "metadata", context.secrets);
    let (place, has_tls) = (grpc.place_of("tls"), grpc.has("tls"));
    let tls = tls::files(&mut grpc.section("tls", &tls::UPSTREAM));
    let url = url?.value;
    if has_tls && !url.is_encrypted() {
        let reason = "has no effect with an http:// URL; use https://";
        grpc.report(&place, "tls", reason);
    }
    Some(Spec::Grpc(Box::new(GrpcSpec {
        url,
        metadata,
        tls,
        bounds: context.bounds,
    })))
}
