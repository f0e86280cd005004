//! Real nginx and tinyproxy processes, and certificates made by `openssl`.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
};

use holdfast_tests::{
    certificates::Identity,
    cluster::{free_ports, until},
};
use tempfile::TempDir;

/// A server on loopback that is killed on drop.
pub(crate) struct Daemon {
    pub(crate) address: SocketAddr,
    process: Child,
    directory: TempDir,
}

impl Daemon {
    /// Starts nginx with TLS and HTTP/2. `server` is the rest of its `server` block.
    pub(crate) async fn nginx(identity: &Identity, server: &str) -> Self {
        let (cert, key) = (identity.cert.display(), identity.key.display());
        let config = |address: SocketAddr| {
            format!(
                "daemon off; master_process off; pid pid; error_log stderr; events {{}}
                 http {{
                    access_log off; client_body_temp_path body; proxy_temp_path proxy;
                    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
                    server {{
                        listen {address} ssl http2; ssl_certificate {cert}; ssl_certificate_key {key};
                        {server}
                    }}
                 }}")
        };
        Self::start("nginx", &["-p", "."], config).await
    }

    pub(crate) async fn tinyproxy(settings: &str) -> Self {
        let config = |address: SocketAddr| {
            let (ip, port) = (address.ip(), address.port());
            format!("Listen {ip}\nPort {port}\nTimeout 60\nLogLevel Connect\n{settings}\n")
        };
        Self::start("tinyproxy", &["-d"], config).await
    }

    pub(crate) fn https_url(&self, path: &str) -> String {
        format!("https://localhost:{}{path}", self.address.port())
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }

    async fn start(
        program: &str,
        arguments: &[&str],
        config: impl FnOnce(SocketAddr) -> String,
    ) -> Self {
        let (directory, address) = (tempfile::tempdir().unwrap(), free_ports(1).unwrap()[0]);
        let file = directory.path().join("config");
        fs::write(&file, config(address)).unwrap();
        let log = fs::File::create(directory.path().join("log")).unwrap();
        let process = Command::new(program)
            .args(arguments)
            .arg("-c")
            .arg(file)
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {program} ({error}): install it, or run `.ci/install servers` as root"));
        let daemon = Self {
            address,
            process,
            directory,
        };
        let listens = async || tokio::net::TcpStream::connect(address).await.is_ok();
        let started = until("the server listens", listens).await;
        assert!(started.is_ok(), "{program}: {}", daemon.log());
        daemon
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs a plain `openssl req -x509`: the result is marked as a CA and has no alternative names.
pub(crate) fn self_signed(directory: &Path, name: &str) -> Identity {
    let [cert, key] = ["crt", "key"].map(|extension| directory.join(format!("{name}.{extension}")));
    let output = Command::new("openssl")
        .args(["req", "-x509", "-nodes", "-subj", &format!("/CN={name}")])
        .args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"])
        .arg("-out")
        .arg(&cert)
        .arg("-keyout")
        .arg(&key)
        .output()
        .expect("openssl is installed");
    assert!(output.status.success(), "{output:?}");
    Identity { cert, key }
}
