//! The banner that `dev` prints once its cluster is ready. Its indented lines are commands that can
//! be pasted into another shell.

use std::{
    env, fmt,
    fs::File,
    io::{self, Write as _},
    net::SocketAddr,
    os::{fd::AsFd as _, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
};

use holdfast_policy::Policies;
use holdfast_upstream::http::reverse::Fallback;

use super::{Arguments, DEMO, PROXY, PROXY_OFFSET, ROUND_TRIP};

const CLIENT: &str = "holdfast";
/// The port of the CLI's default endpoint.
const CLIENT_PORT_DEFAULT: u16 = 7400;

pub(super) struct Banner {
    client: String,
    first: SocketAddr,
    other: SocketAddr,
    admin: SocketAddr,
    nodes: usize,
    regions: u16,
    upstreams: Vec<(String, String)>,
    /// The origin's base URL, and the first node's proxy for it.
    proxy: Option<(String, SocketAddr)>,
    has_fallback: bool,
    /// Describes the proxy's lifetime for a response that states none.
    lifetime: Option<String>,
    /// Each node's name and process ID, if it has its own process.
    processes: Vec<(String, u32)>,
}

impl Banner {
    pub(super) fn new(arguments: &Arguments, policies: &Policies) -> Self {
        let mut proxies = policies.node.proxies.iter();
        let proxy = proxies.find(|proxy| &*proxy.name == PROXY && arguments.proxy.is_some());
        Self {
            client: client(
                env::var_os("PATH").as_deref(),
                env::current_exe().ok().as_deref(),
            ),
            first: arguments.address(1, 0),
            other: arguments.address(arguments.nodes.min(2), 0),
            admin: arguments.address(1, 2),
            nodes: arguments.nodes.into(),
            processes: Vec::new(),
            regions: arguments.regions,
            has_fallback: proxy.is_some_and(|proxy| proxy.fallback != Fallback::None),
            lifetime: proxy.and_then(|proxy| policies.describe_default_lifetime(proxy)),
            proxy: arguments
                .proxy
                .clone()
                .map(|url| (url, arguments.address(1, PROXY_OFFSET))),
            upstreams: arguments
                .upstream
                .iter()
                .map(|upstream| (upstream.glob.clone(), upstream.url.clone()))
                .collect(),
        }
    }

    pub(super) fn with_processes(self, processes: Vec<(String, u32)>) -> Self {
        Self { processes, ..self }
    }

    /// Prints the banner in the background. A closed or stalled standard output must neither stop the
    /// cluster nor delay its exit, so this avoids the lock of [`io::stdout`].
    pub(super) fn print(&self) {
        let text = format!("{self}\n");
        if let Ok(output) = io::stdout().as_fd().try_clone_to_owned() {
            let write = move || File::from(output).write_all(text.as_bytes());
            drop(holdfast_raft::task::blocking(write));
        }
    }
}

impl fmt::Display for Banner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            client,
            first,
            other,
            admin,
            nodes,
            regions,
            upstreams,
            proxy,
            has_fallback,
            lifetime,
            processes,
        } = self;
        let here = if first.port() == CLIENT_PORT_DEFAULT {
            client.clone()
        } else {
            format!("{client} -e {first}")
        };
        let noun = if *nodes == 1 { "node" } else { "nodes" };
        let apart = match regions {
            1 => String::new(),
            _ => format!(
                " in {regions} regions, {} ms apart,",
                ROUND_TRIP.as_millis()
            ),
        };
        writeln!(
            f,
            "\nA cluster of {nodes} {noun}{apart} is ready. Try these commands in another shell:\n"
        )?;
        writeln!(f, "  {here} set greeting hello")?;
        writeln!(f, "  {client} -e {other} get greeting --raw")?;
        writeln!(f, "  {here} cluster status")?;
        writeln!(
            f,
            "  {here} get {DEMO}/1          # fetched from an upstream and refreshed before it goes stale"
        )?;
        writeln!(f, "  {here} inspect {DEMO}/1")?;
        for (glob, url) in upstreams {
            writeln!(f, "\nKeys matching {glob} come from {url}")?;
        }
        if let Some((origin, proxy)) = proxy {
            writeln!(f, "\nInstead of {origin}, use the base URL http://{proxy}")?;
        }
        if *has_fallback {
            writeln!(
                f,
                "With `fallback: public`, it serves the last public response in an outage, whatever its cache headers say."
            )?;
        }
        if let Some(lifetime) = lifetime {
            writeln!(
                f,
                "A response that states no lifetime is {lifetime}. `--default-ttl` sets that lifetime."
            )?;
        }
        if !processes.is_empty() {
            writeln!(f, "\nTo see a failover, kill the leader's process:")?;
        }
        for (name, pid) in processes {
            writeln!(f, "{name}: kill -9 {pid}")?;
        }
        if cfg!(debug_assertions) {
            writeln!(
                f,
                "\nThis build is not optimized, so it is not for measurements. `make run` starts an optimized one."
            )?;
        }
        write!(
            f,
            "\nWeb UI:  http://{admin}/ui/\nMetrics: http://{admin}/metrics\nReady:   http://{admin}/readyz\nStop: Ctrl-C"
        )
    }
}

/// Returns `holdfast` if it is on `PATH`, else the path of the one beside this program.
fn client(path: Option<&std::ffi::OsStr>, own: Option<&Path>) -> String {
    let on_path =
        path.is_some_and(|path| env::split_paths(path).any(|dir| is_executable(&dir.join(CLIENT))));
    let beside = || own.and_then(Path::parent).map(|dir| dir.join(CLIENT));
    if on_path {
        CLIENT.to_owned()
    } else {
        quoted(beside().unwrap_or_else(|| PathBuf::from(CLIENT)))
    }
}

fn is_executable(file: &Path) -> bool {
    file.metadata()
        .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

/// Quotes a path as one shell word.
fn quoted(path: PathBuf) -> String {
    let text = path.to_string_lossy().into_owned();
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte));
    if is_plain {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn banner_finds_client_on_path_or_beside_server() {
        let dir = tempfile::tempdir().unwrap();
        let own = Path::new("/opt/with space/holdfastd");
        let path = dir.path().as_os_str();
        assert_eq!(client(Some(path), Some(own)), "'/opt/with space/holdfast'");
        assert_eq!(
            client(None, Some(Path::new("/opt/holdfastd"))),
            "/opt/holdfast"
        );
        let file = dir.path().join("holdfast");
        fs::write(&file, "").unwrap();
        assert_ne!(
            client(Some(path), Some(own)),
            "holdfast",
            "it cannot be run"
        );
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(client(Some(path), Some(own)), "holdfast");
    }

    #[test]
    fn banner_shows_only_nondefault_endpoints() {
        let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let banner = |port: u16| Banner {
            proxy: None,
            has_fallback: false,
            lifetime: None,
            processes: Vec::new(),
            client: "holdfast".into(),
            first: at(port),
            other: at(port + 10),
            admin: at(port + 2),
            nodes: 3,
            regions: 1,
            upstreams: Vec::new(),
        };
        let usual = banner(7400).to_string();
        assert!(
            usual.contains(
                "\n  holdfast set greeting hello\n  holdfast -e 127.0.0.1:7410 get greeting --raw\n"
            ),
            "{usual}"
        );
        assert!(
            banner(9000)
                .to_string()
                .contains("\n  holdfast -e 127.0.0.1:9000 set greeting hello\n")
        );
    }
}
