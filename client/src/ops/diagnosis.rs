//! Downloads a node's diagnostics.

use std::collections::BTreeMap;

use holdfast_proto::v1::DiagnoseResponse;
use tonic::Streaming;

use crate::Error;

/// With thousands of upstreams the metrics alone have a few MiB.
const BYTES_MAX: usize = 64 << 20;

/// A node's diagnostics. Returned by [`Cluster::diagnose`](crate::Cluster::diagnose).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The node's name.
    pub node: String,
    /// File contents by name: `config.json` (the configuration, without secrets), `metrics.txt`
    /// (the output of `/metrics`) and `log.txt` (recent log lines).
    pub files: BTreeMap<String, Vec<u8>>,
}

impl Diagnosis {
    pub(crate) async fn read(mut parts: Streaming<DiagnoseResponse>) -> Result<Self, Error> {
        let mut diagnosis = Self::default();
        let mut bytes = 0;
        let failed = |status| Error::from_status(&status, false);
        while let Some(part) = parts.message().await.map_err(failed)? {
            bytes += part.data.len();
            if bytes > BYTES_MAX {
                let message = format!("the node's diagnostics exceed {BYTES_MAX} bytes");
                return Err(Error::too_large(None, &message, false));
            }
            diagnosis.node = part.name;
            diagnosis
                .files
                .entry(part.file)
                .or_default()
                .extend_from_slice(&part.data);
        }
        Ok(diagnosis)
    }
}
