//! What there is to know of a node when something is wrong with it: `holdfast debug bundle` asks for it.
//!
//! Promises that no secret, no value, and no key that the log does not show is in it. Must never know
//! who asks.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_proto::{limits::SCAN_MESSAGE_BYTES, v1::DiagnoseResponse};

use crate::{api::admin::Shown, config::Config, telemetry};

/// One per node.
pub struct Diagnosis {
    name: String,
    shown: Arc<Shown>,
    /// As it holds now, and as others may read it.
    config: ArcSwap<String>,
}

impl Diagnosis {
    pub(crate) fn new(config: &Config, shown: Arc<Shown>) -> Arc<Self> {
        Arc::new(Self {
            name: config.node.name.clone(),
            shown,
            config: ArcSwap::from_pointee(config.shown.clone()),
        })
    }

    pub(crate) fn configured(&self, config: &Config) {
        self.config.store(Arc::new(config.shown.clone()));
    }

    /// All of it, file by file, in parts that fit a message.
    pub(crate) async fn tell(&self) -> Vec<DiagnoseResponse> {
        let metrics = self.shown.clone().scrape().await;
        let files: [(&str, Vec<u8>); 3] = [
            ("config.json", self.config.load().as_bytes().to_vec()),
            ("metrics.txt", metrics.unwrap_or_default().into_bytes()),
            ("log.txt", telemetry::recent()),
        ];
        let mut parts = Vec::new();
        for (file, text) in files {
            let mut text = Bytes::from(text);
            // One without anything in it is a file too.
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
