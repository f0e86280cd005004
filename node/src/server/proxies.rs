//! Serves the listeners of the HTTP proxies.

use futures::{FutureExt as _, future::join_all};
use holdfast_config::Config;
use holdfast_http::{
    hosts::HostGuard,
    reconnect::{ClosePolicy, Reconnect},
};
use holdfast_net::{Caller, Protocol, ServerHandle, TcpListener};
use holdfast_proxy::serve::{Proxy, ProxyConnection, ProxyContext};
use holdfast_request::raft_events;

use super::{NodeComponents, client_windows};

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
        let node = ProxyContext {
            replicas: self.replicas.clone(),
            refresher: self.refresher.clone(),
            calls: self.calls.clone(),
            operations: self.operations.clone(),
        };
        let proxies = Proxy::all(names, &self.cache, &node);
        let protocol = Protocol::Either(client_windows(&self.replicas.memory_budget()));
        Some(ServerHandle::start(
            raft_events::observer(&self.metrics),
            |drain, close| {
                let served =
                    join_all(proxies.into_iter().zip(listeners).map(|(proxy, listener)| {
                        let closing = ClosePolicy::new(self.replicas.clone());
                        let allowed_hosts = self.allowed_hosts.clone();
                        let service = move |caller: &Caller| {
                            let hosts = HostGuard::new(&allowed_hosts, caller);
                            let connection = ProxyConnection::new(&proxy, caller, hosts);
                            let serve = move |request| connection.serve(request);
                            Reconnect::new(tower::service_fn(serve), &closing, caller)
                        };
                        let (known, until) =
                            (self.listeners.proxy.clone(), (drain.clone(), close.clone()));
                        holdfast_net::serve(listener, protocol, known, service, until)
                    }));
                served.map(drop)
            },
        ))
    }
}
