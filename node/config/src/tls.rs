//! Parses the `tls` section and upstreams' TLS settings. Every file is read and checked here, so
//! that an error names the configuration line.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use holdfast_net::tls::{self, ClientAuth, ListenerTls, NamePattern};
use holdfast_proto::{
    input::expand_home,
    pem::{IdentityFile, read_identity_files, read_roots},
};

use crate::{
    Tls,
    fields::{Fields, SectionKeys},
};

pub(crate) const TLS: SectionKeys = SectionKeys::new(&["client", "peer", "admin"]);
pub(crate) const LISTENER: SectionKeys =
    SectionKeys::new(&["cert", "key", "ca", "client_certificates", "mode"]);
pub(crate) const PEER: SectionKeys =
    SectionKeys::new(&["cert", "key", "ca", "allowed_names", "mode"]);
/// The keys of an upstream's `tls` section.
pub(crate) const UPSTREAM: SectionKeys = SectionKeys::new(&["ca", "cert", "key"]);

/// Returns the listeners' TLS configuration and the files that it was read from.
pub(crate) fn tls(mut fields: Fields<'_>) -> (Tls, Vec<PathBuf>) {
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
    let choices = [("optional", false), ("required", true)];
    let required = fields.located_choice("client_certificates", &choices);
    let had_ca = fields.has("ca");
    let had_identity = fields.has("cert") || fields.has("key");
    let read = files(&mut fields);
    paths.extend(read.files);
    if let Some(required) = required.as_ref().filter(|_| !had_ca) {
        let reason = "needs `ca` to verify the certificates";
        fields.report(&required.place, "client_certificates", reason);
    }
    let Some(identity) = read.identity else {
        needs_identity(&fields, had_identity);
        return None;
    };
    let clients = match (read.roots, required.is_some_and(|required| required.value)) {
        (None, _) => without_ca,
        (Some(roots), false) => ClientAuth::Optional(roots),
        (Some(roots), true) => ClientAuth::Required(roots),
    };
    let tls = tls::for_clients(&identity, clients, protocols, or_plain);
    fields.problems.check(&fields.place, &fields.name, tls)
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
            let parsed = name.value.parse::<NamePattern>();
            fields
                .problems
                .check(&name.place, "tls.peer.allowed_names", parsed)
        })
        .collect();
    let place = fields.place.clone();
    let read = files(&mut fields);
    paths.extend(read.files);
    if !had_ca {
        let reason = "`tls.peer` needs `ca`: peers always verify each other's certificates";
        fields.problems.add(&place, reason);
    }
    if !had_names {
        let reason = "`tls.peer` needs `allowed_names`: list the names in the peers' certificates, so that other certificates from `ca` are rejected";
        fields.problems.add(&place, reason);
    }
    let Some(identity) = read.identity else {
        needs_identity(&fields, had_identity);
        return None;
    };
    match tls::Certificate::leaf(&identity) {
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
    let tls = tls::between_peers(&identity, read.roots?, names, or_plain);
    fields.problems.check(&place, "tls.peer", tls)
}

fn is_permissive(fields: &mut Fields<'_>) -> bool {
    let mode = fields.choice("mode", &[("required", false), ("permissive", true)]);
    mode.unwrap_or(false)
}

/// Reports a missing identity, unless an invalid `cert` or `key` was already reported.
fn needs_identity(fields: &Fields<'_>, had_identity: bool) {
    if !had_identity {
        let reason = format!("`{}` needs `cert` and `key`", fields.name);
        fields.problems.add(&fields.place, reason);
    }
}

/// Reads `ca`, `cert` and `key`. The last two must be set together.
pub(crate) fn files(fields: &mut Fields<'_>) -> holdfast_upstream::tls::Tls {
    let expand = |path: &str| expand_home(Path::new(path));
    let paths = ["ca", "cert", "key"]
        .into_iter()
        .filter_map(|key| fields.peek_text(key).map(expand))
        .collect();
    let ca = fields.parsed("ca", |path| read_roots(&expand(path)));
    let (cert_place, key_place) = (fields.place_of("cert"), fields.place_of("key"));
    let (had_cert, had_key) = (fields.has("cert"), fields.has("key"));
    let (cert, key) = (fields.text("cert"), fields.text("key"));
    if had_cert != had_key {
        let (here, missing) = if had_cert {
            ("cert", "key")
        } else {
            ("key", "cert")
        };
        fields.report(&fields.place, here, &format!("also needs `{missing}`"));
    }
    let identity = cert.zip(key).and_then(|(cert, key)| {
        let read = read_identity_files(&expand(&cert.value), &expand(&key.value));
        let (place, setting) = match read {
            Err((IdentityFile::Key, _)) => (&key_place, "key"),
            _ => (&cert_place, "cert"),
        };
        let read = read.map_err(|(_, reason)| reason);
        fields.problems.check(place, &fields.full(setting), read)
    });
    holdfast_upstream::tls::Tls {
        roots: ca.map(|set| set.value),
        identity,
        files: paths,
    }
}
