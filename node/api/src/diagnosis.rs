//! Collects a node's configuration, metrics and recent log for `holdfast debug bundle`.
//!
//! The result contains no secrets, no values, and no keys beyond those in the log.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_config::Config;
use holdfast_fetch::Refresher;
use holdfast_proto::{limits::SCAN_MESSAGE_BYTES, v1::DiagnoseResponse};

use crate::admin::AdminState;

/// The source of one node's debug bundle.
pub struct Diagnosis {
    name: String,
    shown: Arc<AdminState>,
    /// The configuration in effect, redacted.
    config: ArcSwap<String>,
}

impl Diagnosis {
    pub(crate) fn refresher(&self) -> &Refresher {
        &self.shown.refresher
    }

    pub fn new(config: &Config, shown: Arc<AdminState>) -> Arc<Self> {
        Arc::new(Self {
            name: config.node.name.clone(),
            shown,
            config: ArcSwap::from_pointee(config.shown.clone()),
        })
    }

    pub fn set_config(&self, config: &Config) {
        self.config.store(Arc::new(config.shown.clone()));
    }

    /// Returns the bundle's files, in chunks that fit a message.
    pub(crate) async fn tell(&self) -> Vec<DiagnoseResponse> {
        let metrics = self
            .shown
            .clone()
            .scrape(crate::admin::MetricsFormat::OpenMetrics)
            .await;
        let files: [(&str, Vec<u8>); 3] = [
            ("config.json", self.config.load().as_bytes().to_vec()),
            ("metrics.txt", metrics.unwrap_or_default().into_bytes()),
            ("log.txt", holdfast_telemetry::recent()),
        ];
        let mut parts = Vec::new();
        for (file, text) in files {
            let mut text = Bytes::from(text);
            // An empty file still gets one chunk.
            loop {
                parts.push(DiagnoseResponse {
                    name: self.name.clone(),
                    file: file.to_owned(),
                    data: text.split_to(text.len().min(SCAN_MESSAGE_BYTES / 2)),
                });
                if text.is_empty() {
                    break;
                }
            }
        }
        parts
    }
}
