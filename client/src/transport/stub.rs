//! Applies credentials, message size limits and the remaining deadline to the generated gRPC stubs.

use std::time::Duration;

use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    v1::{cache_service_client::CacheServiceClient, txn_service_client::TxnServiceClient},
};
use tonic::service::interceptor::InterceptedService;

use crate::transport::security::Credentials;

/// A channel whose calls carry the credentials.
pub(crate) type Channel = InterceptedService<tonic::transport::Channel, Credentials>;

pub(crate) fn cache(channel: Channel) -> CacheServiceClient<Channel> {
    CacheServiceClient::new(channel)
        .max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}

pub(crate) fn txn(channel: Channel) -> TxnServiceClient<Channel> {
    TxnServiceClient::new(channel)
        .max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}

/// Creates a request whose timeout is the call's remaining time.
pub(crate) fn timed<T>(message: T, left: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(left);
    request
}
