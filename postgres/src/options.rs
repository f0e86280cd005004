//! Validated connection parameters: the hosts to try, and the settings of the session.

use std::{net::IpAddr, time::Duration};

use tokio_postgres::{
    Config,
    config::{ChannelBinding, LoadBalanceHosts, SslNegotiation},
};

use crate::{TlsOptions, UrlError, url::Parameters};

const DEFAULT_PORT: u16 = 5432;
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_COUNT: u32 = 3;

/// Parameters without effect here: sessions always use UTF-8, and never compression or GSSAPI.
const IGNORED: [&str; 5] = [
    "client_encoding",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "sslcompression",
];

/// Environment variables, and the parameters for which they are defaults.
const VARIABLES: [(&str, &str); 9] = [
    ("PGHOST", "host"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
];

/// The contents of a libpq connection URL.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    /// Settings common to all hosts. The connector adds the host, port and TLS mode.
    pub session: Config,
    pub tls: TlsOptions,
    /// Time allowed for each host, including TLS and authentication.
    pub host_timeout: Option<Duration>,
    /// Never empty.
    pub(crate) hosts: Vec<HostAddress>,
    pub(crate) target: TargetSession,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostAddress {
    /// A host name, an IP address or the directory of a Unix socket.
    pub(crate) name: String,
    /// Used instead of resolving `name`.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) port: u16,
}

/// The values of `target_session_attrs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetSession {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

impl ConnectOptions {
    /// Parses `url` and loads the certificate files that it names.
    pub fn parse(url: &str) -> Result<Self, UrlError> {
        Self::parse_with_environment(url, |_| None)
    }

    /// Like [`Self::parse`], with defaults from `PGPASSWORD` and similar variables.
    pub fn parse_with_environment(
        url: &str,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, UrlError> {
        let mut parameters = Parameters::parse(url)?;
        for (variable, name) in VARIABLES {
            if let Some(value) = environment(variable).filter(|value| !value.is_empty()) {
                parameters.set_default(name, value);
            }
        }
        let targets = [
            ("any", TargetSession::Any),
            ("read-write", TargetSession::ReadWrite),
            ("read-only", TargetSession::ReadOnly),
            ("primary", TargetSession::Primary),
            ("standby", TargetSession::Standby),
            ("prefer-standby", TargetSession::PreferStandby),
        ];
        let target = parameters.take_choice("target_session_attrs", &targets)?;
        let options = Self {
            hosts: hosts(&mut parameters)?,
            session: session(&mut parameters)?,
            tls: TlsOptions::take_from(&mut parameters)?,
            host_timeout: seconds(&mut parameters, "connect_timeout")?,
            target: target.unwrap_or(TargetSession::Any),
        };
        parameters.take_choice("gssencmode", &[("disable", ()), ("prefer", ())])?;
        for name in IGNORED {
            parameters.take(name);
        }
        parameters.finish()?;
        Ok(options)
    }

    /// Returns whether every host is a loopback address or a Unix socket.
    pub fn is_local(&self) -> bool {
        self.hosts.iter().all(|host| match host.ip {
            Some(ip) => ip.is_loopback(),
            None => host.name == "localhost" || host.is_socket(),
        })
    }

    /// Restricts the options to the first host that is not a standby, so that all their sessions
    /// reach the same server.
    pub fn pinned_to_primary(mut self) -> Self {
        self.session.load_balance_hosts(LoadBalanceHosts::Disable);
        if self.target != TargetSession::ReadWrite {
            self.target = TargetSession::Primary;
        }
        self
    }

    /// Returns whether both options lead to the same database. A pooler may choose it by the user or by
    /// `options`, so those must be equal too.
    pub fn is_same_database(&self, other: &Self) -> bool {
        let (own, others) = (&self.session, &other.session);
        self.hosts == other.hosts
            && self.target == other.target
            && own.get_dbname() == others.get_dbname()
            && own.get_user() == others.get_user()
            && own.get_options() == others.get_options()
    }

    /// Returns whether the URL lists more than one host.
    pub fn has_several_hosts(&self) -> bool {
        self.hosts.len() > 1
    }

    /// Returns whether there is exactly one IP address to try.
    pub fn is_single_address(&self) -> bool {
        matches!(&self.hosts[..], [host] if host.ip.is_some())
    }
}

impl HostAddress {
    pub(crate) fn is_socket(&self) -> bool {
        self.ip.is_none() && self.name.starts_with('/')
    }
}

fn hosts(parameters: &mut Parameters) -> Result<Vec<HostAddress>, UrlError> {
    let mut names = parameters.take_list("host");
    let (ips, ports) = (
        parameters.take_list("hostaddr"),
        parameters.take_list("port"),
    );
    if names.is_empty() {
        names.clone_from(&ips);
    }
    if names.is_empty() || names.iter().any(String::is_empty) {
        return Err(UrlError::NoHost);
    }
    let invalid_ip = || UrlError::value("hostaddr", "one IP address per host");
    let invalid_port = || UrlError::value("port", "one port number, or one per host");
    if !ips.is_empty() && ips.len() != names.len() {
        return Err(invalid_ip());
    }
    if ports.len() > 1 && ports.len() != names.len() {
        return Err(invalid_port());
    }
    let host = |(index, name): (usize, String)| {
        let ip = match ips.get(index).filter(|ip| !ip.is_empty()) {
            Some(ip) => Some(ip.parse().map_err(|_| invalid_ip())?),
            None => name.parse().ok(),
        };
        let port = match ports
            .get(index)
            .or(ports.first())
            .filter(|port| !port.is_empty())
        {
            Some(port) => port.parse().map_err(|_| invalid_port())?,
            None => DEFAULT_PORT,
        };
        Ok(HostAddress { name, ip, port })
    };
    names.into_iter().enumerate().map(host).collect()
}

fn session(parameters: &mut Parameters) -> Result<Config, UrlError> {
    let mut config = Config::new();
    if let Some(user) = parameters.take("user") {
        config.user(user);
    }
    if let Some(password) = parameters.take("password") {
        config.password(password);
    }
    if let Some(database) = parameters.take("dbname") {
        config.dbname(database);
    }
    if let Some(options) = parameters.take("options") {
        config.options(options);
    }
    let fallback = parameters.take("fallback_application_name");
    let name = parameters.take("application_name").or(fallback);
    config.application_name(name.as_deref().unwrap_or("holdfast"));

    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    if let Some(binding) = parameters.take_choice("channel_binding", &bindings)? {
        config.channel_binding(binding);
    }
    let negotiations = [
        ("postgres", SslNegotiation::Postgres),
        ("direct", SslNegotiation::Direct),
    ];
    if let Some(negotiation) = parameters.take_choice("sslnegotiation", &negotiations)? {
        config.ssl_negotiation(negotiation);
    }
    let orders = [
        ("disable", LoadBalanceHosts::Disable),
        ("random", LoadBalanceHosts::Random),
    ];
    if let Some(order) = parameters.take_choice("load_balance_hosts", &orders)? {
        config.load_balance_hosts(order);
    }
    set_tcp_options(&mut config, parameters)?;
    Ok(config)
}

fn set_tcp_options(config: &mut Config, parameters: &mut Parameters) -> Result<(), UrlError> {
    // `keepalives_retries` is the name that `tokio-postgres` uses.
    let retries = parameters.take_number("keepalives_retries")?;
    let count = parameters.take_number("keepalives_count")?.or(retries);
    config
        .keepalives(parameters.take_number("keepalives")? != Some(0))
        .keepalives_idle(seconds(parameters, "keepalives_idle")?.unwrap_or(KEEPALIVE_IDLE))
        .keepalives_interval(
            seconds(parameters, "keepalives_interval")?.unwrap_or(KEEPALIVE_INTERVAL),
        )
        .keepalives_retries(count.filter(|&count| count > 0).unwrap_or(KEEPALIVE_COUNT));
    if let Some(ms @ 1..) = parameters.take_number("tcp_user_timeout")? {
        config.tcp_user_timeout(Duration::from_millis(ms.into()));
    }
    Ok(())
}

/// Takes a number of seconds, where zero means unset.
fn seconds(parameters: &mut Parameters, name: &'static str) -> Result<Option<Duration>, UrlError> {
    let seconds = parameters.take_number(name)?.filter(|&seconds| seconds > 0);
    Ok(seconds.map(|seconds| Duration::from_secs(seconds.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_a_pooler_routes_by_makes_another_database() {
        let own = ConnectOptions::parse("postgres://u@db/app").unwrap();
        for (url, is_same) in [
            ("postgresql://u@db:5432/app?application_name=other", true),
            ("postgres://u@db2/app", false),
            ("postgres://u@db:5433/app", false),
            ("postgres://u@db/app2", false),
            ("postgres://u.project@db/app", false),
            ("postgres://u@db/app?options=endpoint%3Dother", false),
        ] {
            let other = ConnectOptions::parse(url).unwrap();
            assert_eq!(own.is_same_database(&other), is_same, "{url}");
        }
    }

    #[test]
    fn hosts_are_paired_with_their_ports() {
        for (url, expected) in [
            ("postgres://db", "db 5432"),
            ("postgresql://u@a:1,b,[::1]:3/app", "a 1, b 5432, ::1 3"),
            ("postgres:///app?host=a,b&port=7", "a 7, b 7"),
            ("postgres://a:1/app?host=b&port=2", "b 2"),
            ("postgres://%2Frun%2Fpg/app", "/run/pg 5432"),
            ("postgres://u@/app?host=/run/pg", "/run/pg 5432"),
            ("postgres:///app?hostaddr=10.0.0.1", "10.0.0.1 5432"),
            ("postgres://db/app?user=me@tenant", "db 5432"),
        ] {
            let hosts = ConnectOptions::parse(url).unwrap().hosts;
            let hosts: Vec<_> = hosts
                .iter()
                .map(|host| format!("{} {}", host.name, host.port))
                .collect();
            assert_eq!(hosts.join(", "), expected, "{url}");
        }
    }

    #[test]
    fn url_overrides_environment() {
        let environment =
            |name: &str| matches!(name, "PGUSER" | "PGPASSWORD").then(|| "a%40".to_owned());
        let options =
            ConnectOptions::parse_with_environment("postgres://m%40e@db", environment).unwrap();
        assert_eq!(options.session.get_user(), Some("m@e"));
        assert_eq!(options.session.get_password(), Some(&b"a%40"[..]));
    }

    #[test]
    fn errors_name_the_problem_but_no_password() {
        for (url, expected) in [
            ("host=db password=hunter2", "postgres://"),
            ("postgres://u:hun@ter2@db/app", "%40"),
            ("postgres://u:h/un?ter2@db/app?sslmode=require", "%40"),
            ("postgres://u:hunter2/app", "`port`"),
            ("postgres://[::1/app", "malformed"),
            ("postgres://db/a%00", "malformed"),
            ("postgres://a,b,c/app?port=1,2", "`port`"),
            ("postgres://a,b/app?hostaddr=10.0.0.1", "`hostaddr`"),
            ("postgres://db?sslmode=hunter2", "verify-full"),
            ("postgres://db?connect_timeout=3s", "an integer"),
            ("postgres://db?gssencmode=require", "`gssencmode`"),
            ("postgres://db?sslpassword=hunter2", "`sslpassword`"),
            (
                "postgres://db?sslrootcert=missing.pem",
                "`sslrootcert`: missing.pem",
            ),
            (
                "postgres://db?sslrootcert=system&sslmode=prefer",
                "verify-full",
            ),
            ("postgres://db?sslcert=client.pem", "`sslkey`"),
        ] {
            let error = ConnectOptions::parse(url).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("ter2"),
                "{url}: {error}"
            );
        }
    }
}
