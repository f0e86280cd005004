//! Parses the `tls` section and upstreams' TLS settings. Every file is read and checked here, so
//! that an error names the configuration line.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use holdfast_proto::input::expand_home;
use rustls::RootCertStore;

use super::{
    Tls,
    error::Place,
    fields::{Fields, SectionKeys},
};
use crate::net::{
    tls,
    tls::{ClientAuth, Identity, ListenerTls, NamePattern, read_identity, read_roots},
};

pub(super) const TLS: SectionKeys = SectionKeys {
    built: &["client", "peer", "admin"],
    not_built: &[],
};
pub(super) const LISTENER: SectionKeys = SectionKeys {
    built: &["cert", "key", "ca", "client_certificates", "mode"],
    not_built: &[],
};
pub(super) const PEER: SectionKeys = SectionKeys {
    built: &["cert", "key", "ca", "allowed_names", "mode"],
    not_built: &[],
};
/// The keys of an upstream's `tls` section.
pub(super) const UPSTREAM: SectionKeys = SectionKeys {
    built: &["ca", "cert", "key"],
    not_built: &[],
};

/// The contents of the `ca`, `cert` and `key` files.
pub(super) struct TlsFiles {
    pub(super) roots: Option<Arc<RootCertStore>>,
    pub(super) identity: Option<Arc<Identity>>,
    pub(super) paths: Vec<PathBuf>,
}

/// Returns the listeners' TLS configuration and the files that it was read from.
pub(super) fn tls(mut fields: Fields<'_>) -> (Tls, Vec<PathBuf>) {
    let mut files = Vec::new();
    let client = fields.has("client").then(|| {
        listener(
            fields.section("client", &LISTENER),
            &[b"h2", b"http/1.1"],
            ClientAuth::NotRequested,
            &mut files,
        )
    });
    let client = client.flatten();
    let admin = fields.has("admin").then(|| {
        listener(
            fields.section("admin", &LISTENER),
            &[b"http/1.1"],
            client
                .as_ref()
                .map_or(ClientAuth::NotRequested, ListenerTls::deferred_clients),
            &mut files,
        )
    });
    let peer = fields
        .has("peer")
        .then(|| peer(fields.section("peer", &PEER), &mut files));
    let tls = Tls {
        client,
        peer: peer.flatten(),
        admin: admin.flatten(),
    };
    (tls, files)
}

fn listener(
    mut fields: Fields<'_>,
    protocols: &[&[u8]],
    without_ca: ClientAuth,
    paths: &mut Vec<PathBuf>,
) -> Option<ListenerTls> {
    let or_plain = is_permissive(&mut fields);
    let required = fields.choice(
        "client_certificates",
        &[("optional", false), ("required", true)],
    );
    let had_ca = fields.has("ca");
    let had_identity = fields.has("cert") || fields.has("key");
    let (place, name) = (fields.place.clone(), fields.name.clone());
    let files = files(&mut fields);
    paths.extend(files.paths);
    if let Some(required) = required.as_ref().filter(|_| !had_ca) {
        let reason = format!("`{name}.client_certificates` needs `ca` to verify the certificates");
        fields.problems.add(&required.place, reason);
    }
    let Some(identity) = files.identity else {
        needs_identity(&fields, &place, had_identity);
        return None;
    };
    let clients = match (files.roots, required.is_some_and(|required| required.value)) {
        (None, _) => without_ca,
        (Some(roots), false) => ClientAuth::Optional(roots),
        (Some(roots), true) => ClientAuth::Required(roots),
    };
    tls::for_clients(&identity, clients, protocols, or_plain)
        .map_err(|reason| fields.problems.add(&place, format!("`{name}`: {reason}")))
        .ok()
}

fn peer(
    mut fields: Fields<'_>,
    paths: &mut Vec<PathBuf>,
) -> Option<(ListenerTls, Arc<holdfast_raft::Encrypted>)> {
    let or_plain = is_permissive(&mut fields);
    let (had_ca, had_names) = (fields.has("ca"), fields.has("allowed_names"));
    let had_identity = fields.has("cert") || fields.has("key");
    let names = fields.texts("allowed_names").into_iter();
    let names: Vec<NamePattern> = names
        .filter_map(|name| {
            name.value
                .parse()
                .map_err(|reason| {
                    let reason = format!("`tls.peer.allowed_names`: {reason}");
                    fields.problems.add(&name.place, reason);
                })
                .ok()
        })
        .collect();
    let place = fields.place.clone();
    let files = files(&mut fields);
    paths.extend(files.paths);
    if !had_ca {
        let reason = "`tls.peer` needs `ca`: peers always verify each other's certificates";
        fields.problems.add(&place, reason);
    }
    if !had_names {
        let reason = "`tls.peer` needs `allowed_names`: list the names in the peers' certificates, so that other certificates from `ca` are rejected";
        fields.problems.add(&place, reason);
    }
    let Some(identity) = files.identity else {
        needs_identity(&fields, &place, had_identity);
        return None;
    };
    match identity.certificate() {
        // Empty `names` were reported above, or one of them is invalid.
        Ok(own) if !names.is_empty() && !own.has_any(&names) => {
            let own = own.names.join(", ");
            let reason = format!(
                "`tls.peer.allowed_names` matches none of the names in this node's certificate ({own}), so its peers would reject it; add one of them"
            );
            fields.problems.add(&place, reason);
        }
        _ => {}
    }
    tls::between_peers(&identity, files.roots?, names, or_plain)
        .map_err(|reason| fields.problems.add(&place, format!("`tls.peer`: {reason}")))
        .ok()
}

fn is_permissive(fields: &mut Fields<'_>) -> bool {
    let mode = fields.choice("mode", &[("required", false), ("permissive", true)]);
    mode.is_some_and(|mode| mode.value)
}

/// Reports a missing identity, unless an invalid `cert` or `key` was already reported.
fn needs_identity(fields: &Fields<'_>, place: &Place, had_identity: bool) {
    if !had_identity {
        let reason = format!("`{}` needs `cert` and `key`", fields.name);
        fields.problems.add(place, reason);
    }
}

/// Reads `ca`, `cert` and `key`. The last two must be set together.
pub(super) fn files(fields: &mut Fields<'_>) -> TlsFiles {
    let expand = |path: &str| expand_home(Path::new(path));
    let paths = ["ca", "cert", "key"]
        .into_iter()
        .filter_map(|key| fields.peek_text(key).map(expand))
        .collect();
    let ca = fields.parsed("ca", |path| read_roots(&expand(path)));
    let (cert_place, had_cert, had_key) = (
        fields.place_of("cert"),
        fields.has("cert"),
        fields.has("key"),
    );
    let (cert, key) = (fields.text("cert"), fields.text("key"));
    if had_cert != had_key {
        let (here, missing) = if had_cert {
            ("cert", "key")
        } else {
            ("key", "cert")
        };
        let reason = format!("`{}` also needs `{missing}`", fields.full(here));
        fields.problems.add(&fields.place, reason);
    }
    let identity = cert.zip(key).and_then(|(cert, key)| {
        read_identity(&expand(&cert.value), &expand(&key.value))
            .map_err(|reason| {
                let reason = format!("`{}`: {reason}", fields.full("cert"));
                fields.problems.add(&cert_place, reason);
            })
            .ok()
    });
    TlsFiles {
        roots: ca.map(|set| set.value),
        identity,
        paths,
    }
}
