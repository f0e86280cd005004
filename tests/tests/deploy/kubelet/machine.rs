//! The machine that pods run on: a bridge that each is plugged into, with an address that none had before,
//! the root file system of the image, volumes, and the files of ConfigMaps and Secrets.

use std::{
    fs, io,
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use holdfast_tests::tools::outcome;

use super::DOMAIN;
use crate::{HOLDFAST, HOLDFASTD, chart::NAMESPACE};

/// Where pods reach the machine, and its DNS.
pub(super) const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// What glibc loads only when it resolves a name: older ones have it in files of their own.
const RESOLVERS: [&str; 3] = ["libnss_dns.so.2", "libnss_files.so.2", "libresolv.so.2"];

pub(super) struct Machine {
    directory: PathBuf,
    addresses: std::ops::RangeFrom<u16>,
}

/// What a pod is plugged in by.
pub(super) struct Plug {
    pub(super) namespace: PathBuf,
    pub(super) address: Ipv4Addr,
}

impl Machine {
    pub(super) fn new(directory: PathBuf) -> Self {
        let at = &directory;
        // In memory: syncs take no time. And it is nobody else's to see.
        run(
            "mount",
            &["-t", "tmpfs", "holdfast", &at.display().to_string()],
        );
        let resolver = at.join("resolv.conf");
        let search = format!("{NAMESPACE}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}");
        let lines = format!("search {search}\nnameserver {OWN}\noptions ndots:5\n");
        fs::write(&resolver, lines).unwrap();
        // Applications, this test among them, are in the cluster too.
        bind(&resolver, Path::new("/etc/resolv.conf"));
        for line in [
            "link set lo up",
            "link add pods type bridge",
            &format!("address add {OWN}/16 dev pods"),
            "link set pods up",
        ] {
            ip(line);
        }
        image(&at.join("image"), &resolver);
        Self {
            directory,
            addresses: 1..,
        }
    }

    pub(super) fn at(&self, place: &str) -> PathBuf {
        self.directory.join(place)
    }

    /// A network namespace with the next address.
    pub(super) fn plug_in(&mut self) -> Plug {
        const PLUG_IN: &str = r#"
            touch "$1"
            unshare --net="$1" ip link set lo up
            ip link add "$2" type veth peer name eth0 netns "$1"
            ip link set "$2" master pods up
            nsenter --net="$1" sh -ec "ip address add $3/16 dev eth0; ip link set eth0 up; ip route add default via $4"
        "#;
        let number = self.addresses.next().unwrap();
        let [high, low] = number.to_be_bytes();
        let address = Ipv4Addr::new(10, 0, high + 1, low);
        let (link, namespace) = (format!("pod{number}"), self.at(&format!("net{number}")));
        let place = namespace.display().to_string();
        let arguments = [&place, &link, &address.to_string(), &OWN.to_string()];
        let script = ["-ec", PLUG_IN, "sh"];
        run(
            "sh",
            &[&script[..], &arguments.map(String::as_str)].concat(),
        );
        Plug { namespace, address }
    }

    /// All files of a ConfigMap or Secret change at once, as in a Kubernetes.
    pub(super) fn write(&self, object: &str, files: &[(String, String)]) {
        let object = self.at(object);
        fs::create_dir_all(&object).unwrap();
        let version = format!("..{}", fs::read_dir(&object).unwrap().count());
        fs::create_dir(object.join(&version)).unwrap();
        for (name, text) in files {
            fs::write(object.join(&version).join(name), text).unwrap();
            match symlink(Path::new("..data").join(name), object.join(name)) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => panic!("{error}"),
                _ => {}
            }
        }
        symlink(&version, object.join("..next")).unwrap();
        fs::rename(object.join("..next"), object.join("..data")).unwrap();
    }
}

/// The connection goes when the last process of the pod has ended.
impl Drop for Plug {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.namespace).status();
    }
}

/// The two programs, what they are linked to, and the CAs that the world trusts.
fn image(root: &Path, resolver: &Path) {
    let copy = |from: &Path, to: &Path| {
        let to = root.join(to.strip_prefix("/").unwrap());
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::copy(from, to).unwrap_or_else(|error| panic!("{}: {error}", from.display()));
    };
    for (program, name) in [(HOLDFASTD, "holdfastd"), (HOLDFAST, "holdfast")] {
        let program = Path::new(program);
        copy(program, &Path::new("/usr/local/bin").join(name));
        let linked = outcome(Command::new("ldd").arg(program)).unwrap_or_default();
        for library in linked
            .split_whitespace()
            .filter(|word| word.starts_with('/'))
        {
            let library = Path::new(library);
            let beside = RESOLVERS.map(|resolver| library.with_file_name(resolver));
            for library in beside.iter().map(PathBuf::as_path).chain([library]) {
                if library.exists() {
                    copy(library, library);
                }
            }
        }
    }
    let authorities = Path::new("/etc/ssl/certs/ca-certificates.crt");
    if authorities.exists() {
        copy(authorities, authorities);
    }
    fs::create_dir_all(root.join("etc")).unwrap();
    copy(resolver, Path::new("/etc/resolv.conf"));
    fs::write(root.join("etc/hosts"), "127.0.0.1 localhost\n").unwrap();
    for of_the_system in ["proc", "sys"] {
        fs::create_dir(root.join(of_the_system)).unwrap();
        bind(
            &Path::new("/").join(of_the_system),
            &root.join(of_the_system),
        );
    }
    fs::create_dir(root.join("dev")).unwrap();
    for device in ["dev/null", "dev/urandom"] {
        fs::write(root.join(device), "").unwrap();
        bind(&Path::new("/").join(device), &root.join(device));
    }
}

fn bind(what: &Path, to: &Path) {
    let [what, to] = [what, to].map(|path| path.display().to_string());
    run("mount", &["--rbind", &what, &to]);
}

pub(super) fn ip(line: &str) {
    run("ip", &line.split(' ').collect::<Vec<_>>());
}

fn run(program: &str, arguments: &[&str]) {
    let ended = outcome(Command::new(program).args(arguments));
    ended.unwrap_or_else(|why| panic!("{program} {arguments:?}: {why}"));
}
