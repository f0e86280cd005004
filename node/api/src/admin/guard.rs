//! Applies the client listener's connection rules to the data routes of the admin listener.
//!
//! Only certificates issued by `tls.client.ca` identify a client, and one is required wherever the
//! client listener requires it. A caller that is not local must also authenticate, over TLS if the
//! client listener requires TLS. Grants are checked afterwards, as on every listener.

use std::{net::SocketAddr, sync::Arc};

use arc_swap::ArcSwap;
use holdfast_config::{Config, Listen};
use holdfast_error::Error;
use holdfast_http::layer::{EarlyResponse, FrontEnd, ProtocolAdapter as _, authorization_of};
use holdfast_net::{Caller, tls::ListenerTls};
use holdfast_proto::reason;
use holdfast_request::{
    Operations,
    auth::{Access, Credentials},
};
use holdfast_telemetry::methods::Method;
use http::Request;

/// The settings that decide who may use data routes. Replaced on reload.
pub struct DataPolicy {
    listen: Listen,
    client_tls: Option<ListenerTls>,
    access: Arc<Access>,
}

/// A front end that refuses requests which violate the [`DataPolicy`] before reading their bodies.
#[derive(Clone)]
pub struct GuardedFrontEnd<D> {
    pub inner: D,
    pub policy: Arc<ArcSwap<DataPolicy>>,
    pub operations: Arc<Operations>,
}

impl<D: FrontEnd> FrontEnd for GuardedFrontEnd<D> {
    type Adapter = D::Adapter;

    fn route<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<(&'static Method, D::Adapter), EarlyResponse> {
        let (method, adapter) = self.inner.route(request)?;
        let caller = request.extensions().get::<Caller>();
        let authorization = authorization_of(request.headers());
        match self.policy.load().admit(caller, authorization) {
            Ok(verified) => {
                request.extensions_mut().insert(verified);
                Ok((method, adapter))
            }
            Err(error) => {
                let error = self.operations.refuse_unidentified(method, caller, error);
                Err(adapter.refuse(error).into())
            }
        }
    }
}

impl DataPolicy {
    pub fn new(config: &Config) -> Self {
        Self {
            listen: config.listen.clone(),
            client_tls: config.tls.client.clone(),
            access: config.access.clone(),
        }
    }

    /// Returns the caller, stripped of any certificate that the client listener would not accept.
    fn admit(
        &self,
        caller: Option<&Caller>,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, Error> {
        let Some((caller, remote)) = caller.zip(caller.and_then(Caller::remote)) else {
            return Err(Error::internal(
                "the request has no connection information",
                "admin listener",
            ));
        };
        // A permissive client listener applies no TLS rules to plaintext connections.
        let tls = self.client_tls.as_ref();
        let tls = tls.filter(|tls| remote.is_encrypted || !tls.or_plain);
        let caller = match tls {
            Some(tls) if tls.trusts(&remote.chain) => caller.clone(),
            Some(tls) if tls.requires_certificate() => {
                let message = "a client certificate issued by `tls.client.ca` is required; presenting one on the admin port needs `tls.admin`";
                return Err(Error::new(reason::UNAUTHENTICATED, message));
            }
            _ => caller.without_certificate(),
        };
        if is_local(&self.listen, remote.address) {
            return Ok(caller);
        }
        if self.access.is_open() {
            let message = "the admin port listens beyond loopback and serves only probes and metrics: use the client port, or configure `auth`";
            return Err(Error::new(reason::PERMISSION_DENIED, message));
        }
        if tls.is_some() && !remote.is_encrypted {
            let message = "data requests require TLS: use the client port, or connect with TLS after configuring `tls.admin`";
            return Err(Error::new(reason::PERMISSION_DENIED, message));
        }
        let credentials = Credentials::of(Some(&caller), authorization);
        if self.access.identify(&credentials)?.is_anonymous() {
            let message = "authentication is required on the admin port: send a token or a client certificate";
            return Err(Error::new(reason::UNAUTHENTICATED, message));
        }
        Ok(caller)
    }
}

/// Returns whether the caller counts as a user of this machine, such as `kubectl port-forward`.
///
/// A proxy in front of an exposed admin port also connects from loopback. The source address is
/// therefore not trusted when the client port relies on its loopback address for protection.
fn is_local(listen: &Listen, source: SocketAddr) -> bool {
    let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
    is_loopback(listen.admin) || (is_loopback(source) && !is_loopback(listen.client))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_callers_are_local() {
        let address = |ip: &str| SocketAddr::new(ip.parse().unwrap(), 1);
        for (client, admin, source, expected) in [
            ("127.0.0.1", "127.0.0.1", "127.0.0.1", true),
            ("0.0.0.0", "::1", "::1", true),
            ("0.0.0.0", "0.0.0.0", "127.0.0.1", true),
            ("::", "::", "::ffff:127.0.0.1", true),
            ("0.0.0.0", "0.0.0.0", "192.0.2.1", false),
            ("127.0.0.1", "0.0.0.0", "192.0.2.1", false),
            ("127.0.0.1", "0.0.0.0", "127.0.0.1", false),
        ] {
            let listen = Listen {
                client: address(client),
                peer: address(client),
                admin: address(admin),
                resp: None,
            };
            assert_eq!(
                is_local(&listen, address(source)),
                expected,
                "{listen:?} from {source}"
            );
        }
    }
}
