//! Serves the listeners of the HTTP proxies.

use futures::{FutureExt as _, future::join_all};

use super::{NodeComponents, client_windows};
use crate::{
    api::{ClosePolicy, HostGuard, Reconnect},
    config::Config,
    net::{self, Caller, Protocol, ServerHandle, TcpListener},
    proxy::{Proxy, ProxyConnection},
};

impl NodeComponents {
    /// `listeners` are in the order of the configuration. Returns `None` if there are none.
    pub(super) fn serve_proxies(
        &self,
        config: &Config,
        listeners: Vec<TcpListener>,
    ) -> Option<ServerHandle> {
        if listeners.is_empty() {
            return None;
        }
        let names = config
            .proxy_listeners()
            .map(|(name, _)| name.into())
            .collect();
        let proxies = Proxy::all(names, &self.cache, &self.usage_sources());
        let protocol = Protocol::Either(client_windows(&self.replicas.memory_budget()));
        Some(ServerHandle::start(self.metrics.clone(), |drain, close| {
            let served = join_all(proxies.into_iter().zip(listeners).map(|(proxy, listener)| {
                let closing = ClosePolicy::new(self.replicas.clone());
                let allowed_hosts = self.allowed_hosts.clone();
                let service = move |caller: &Caller| {
                    let hosts = HostGuard::new(&allowed_hosts, caller);
                    let connection = ProxyConnection::new(&proxy, caller, hosts);
                    let serve = move |request| connection.serve(request);
                    Reconnect::new(tower::service_fn(serve), &closing, caller)
                };
                let (known, until) = (self.listeners.proxy.clone(), (drain.clone(), close.clone()));
                net::serve(listener, protocol, known, service, until)
            }));
            served.map(drop)
        }))
    }
}
