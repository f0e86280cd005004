//! What every call of its own goes by: a channel with credentials, messages of the contract's size, and
//! what is left of the call's time.

use std::time::Duration;

use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX, v1::cache_service_client::CacheServiceClient,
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

/// The request with what is left of the call's time.
pub(crate) fn timed<T>(message: T, left: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(left);
    request
}
