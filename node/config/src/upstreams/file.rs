//! Parses `file` upstreams.

use std::time::Duration;

use holdfast_proto::limits::CONTENT_TYPE_BYTES_MAX;
use holdfast_upstream::{Spec, file::FileSpec, template::PathTemplate};
use http::HeaderValue;

use super::{Kind, UpstreamContext};
use crate::fields::{Fields, SectionKeys};

pub(super) const KIND: Kind = Kind {
    name: "file",
    keys: &FILE,
    needs: "file: {path: …}",
    has_batches: false,
    read,
};
pub(crate) const FILE: SectionKeys = SectionKeys::new(&["path", "content_type", "close_timeout"]);
const CLOSE_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);

fn read(mut file: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    context.require(&file, "path");
    let path = file.parsed("path", PathTemplate::parse);
    let content_type = file.parsed("content_type", content_type);
    let close_timeout = file.duration("close_timeout", Duration::ZERO..=CLOSE_TIMEOUT_MAX);
    Some(Spec::File(FileSpec {
        path: path?.value,
        close_timeout: close_timeout.unwrap_or(FileSpec::CLOSE_TIMEOUT),
        content_type: content_type.map(|set| set.value),
        bounds: context.bounds,
    }))
}

fn content_type(text: &str) -> Result<String, String> {
    let is_one = text.contains('/')
        && text.len() <= CONTENT_TYPE_BYTES_MAX
        && HeaderValue::from_str(text).is_ok();
    if is_one {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "`{text}` is not a content type; expected a value such as `application/json`"
        ))
    }
}
