//! Checks one node with the standard gRPC health service, which requires no credentials.

use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use crate::{
    Client,
    transport::{retry::CallKind, stub::timed},
};

/// Why the node cannot answer reads; `None` if it can.
pub(super) async fn problem(client: &Client) -> Option<String> {
    let asked = client.call(
        CallKind::Read,
        client.deadline(None),
        |wire, left| async move {
            // Of no service in particular: the node as a whole.
            let request = timed(HealthCheckRequest::default(), left);
            HealthClient::new(wire.channel()).check(request).await
        },
    );
    match asked.await {
        Ok(answer) if answer.status() == ServingStatus::Serving => None,
        Ok(_) => Some(
            "the node cannot serve reads; see /readyz on its admin port for the cause".to_owned(),
        ),
        Err(error) => Some(error.to_string()),
    }
}
