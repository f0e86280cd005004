//! Parses the `auth` section: clients, their credentials and their grants. Two clients cannot share
//! a credential, and errors never show one.

use std::sync::Arc;

use holdfast_net::tls::NamePattern;
use holdfast_policy::glob::Glob;
use holdfast_request::auth::{Access, Budget, Client, Grant, Principal, TokenHash, hash_token};

use crate::{
    error::Place,
    fields::{Fields, Located, SectionKeys, check_name},
    quantity::parse_rate,
    secrets::DeclaredSecrets,
    tree::Key,
};

pub(crate) const AUTH: SectionKeys = SectionKeys::new(&["clients", "public"]);
pub(crate) const CLIENT: SectionKeys = SectionKeys::new(&[
    "token_sha256",
    "tokens",
    "certificates",
    "read",
    "write",
    "admin",
    "rate",
    "burst",
    "bytes_in_flight",
]);
pub(crate) const PUBLIC: SectionKeys = SectionKeys::new(&["read"]);

const HEX_DIGITS: usize = 64;
const BURST_MAX: u64 = 1_000_000;
const BYTES_MAX: u64 = 1 << 40;

/// The client that owns each credential, for detecting duplicates.
#[derive(Default)]
struct CredentialOwners {
    tokens: Vec<(TokenHash, String)>,
    names: Vec<(NamePattern, String)>,
}

pub(crate) fn auth(mut fields: Fields<'_>, secrets: &DeclaredSecrets) -> Access {
    let mut public = fields.section("public", &PUBLIC);
    let public = globs(&mut public, "read");
    let problems = fields.problems;
    let mut owners = CredentialOwners::default();
    let mut clients = Vec::new();
    if let Some(tree) = fields.take("clients") {
        for (Key { name, place }, tree) in Fields::open_any("auth.clients", tree, problems).rest() {
            if let Err(reason) = check_name(&name) {
                problems.add(&place, reason);
            }
            let fields = Fields::open(format!("auth.clients.{name}"), tree, &CLIENT, problems);
            clients.push(client(name, &place, fields, secrets, &public, &mut owners));
        }
    }
    Access::of(clients, public)
}

fn client(
    name: String,
    place: &Place,
    mut fields: Fields<'_>,
    secrets: &DeclaredSecrets,
    public: &[Glob],
    owners: &mut CredentialOwners,
) -> Client {
    let credentials = ["token_sha256", "tokens", "certificates"];
    if !credentials.iter().any(|key| fields.has(key)) {
        let reason = format!(
            "client `{name}` has no credentials: set `tokens`, `token_sha256` or `certificates`"
        );
        fields.problems.add(place, reason);
    }
    let mut tokens = Vec::new();
    for Located { value, place } in fields.texts("token_sha256") {
        match parse_hash(&value) {
            Some(hash) => tokens.push((hash, place)),
            None => fields.problems.add(
                &place,
                format!(
                    "`auth.clients.{name}.token_sha256` must be {HEX_DIGITS} hexadecimal digits; compute them with `printf %s TOKEN | sha256sum`"
                ),
            ),
        }
    }
    for Located { value, place } in fields.texts("tokens") {
        match secrets.known.get(&value) {
            Some(secret) => tokens.push((hash_token(secret.expose().as_bytes()), place)),
            // Its own error is already reported.
            None if secrets.is_declared(&value) => {}
            None => {
                let reason = format!(
                    "`auth.clients.{name}.tokens`: unknown secret; list names that are declared in `secrets`"
                );
                fields.problems.add(&place, reason);
            }
        }
    }
    for (hash, place) in &tokens {
        let mut others = owners.tokens.iter().filter(|(_, other)| *other != name);
        if let Some((_, other)) = others.find(|(known, _)| known == hash) {
            let reason =
                format!("clients `{other}` and `{name}` have the same token; give each its own");
            fields.problems.add(place, reason);
        }
        owners.tokens.push((*hash, name.clone()));
    }
    let certificates = certificates(&name, &mut fields, owners);
    let grant = Grant {
        read: globs(&mut fields, "read"),
        write: globs(&mut fields, "write"),
        admin: fields.boolean("admin").unwrap_or(false),
    };
    let rate = fields.parsed("rate", parse_rate).map(|rate| rate.value);
    let burst = fields.count("burst", BURST_MAX);
    let bytes = fields.size("bytes_in_flight", 1..=BYTES_MAX);
    let bytes = bytes.and_then(|bytes| usize::try_from(bytes).ok());
    let budget = Budget::new(rate, burst, bytes);
    Client {
        tokens: tokens.into_iter().map(|(hash, _)| hash).collect(),
        certificates,
        principal: Arc::new(Principal::client(name, grant, public, budget)),
    }
}

fn certificates(
    name: &str,
    fields: &mut Fields<'_>,
    owners: &mut CredentialOwners,
) -> Vec<NamePattern> {
    let full = fields.full("certificates");
    let mut certificates = Vec::new();
    for Located { value, place } in fields.texts("certificates") {
        let parsed = value.parse::<NamePattern>();
        let Some(pattern) = fields.problems.check(&place, &full, parsed) else {
            continue;
        };
        let mut others = owners.names.iter().filter(|(_, other)| other != name);
        if let Some((_, other)) = others.find(|(known, _)| *known == pattern) {
            let reason = format!(
                "clients `{other}` and `{name}` have the same certificate name `{pattern}`; give each its own"
            );
            fields.problems.add(&place, reason);
        }
        owners.names.push((pattern.clone(), name.to_owned()));
        certificates.push(pattern);
    }
    certificates
}

fn globs(fields: &mut Fields<'_>, key: &str) -> Vec<Glob> {
    let name = fields.full(key);
    let texts = fields.texts(key).into_iter();
    let parsed = texts.filter_map(|Located { value, place }| {
        let parsed = Glob::parse(&value).map_err(|reason| format!("`{value}`: {reason}"));
        fields.problems.check(&place, &name, parsed)
    });
    parsed.collect()
}

fn parse_hash(text: &str) -> Option<TokenHash> {
    let digits = text.as_bytes();
    if digits.len() != HEX_DIGITS || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let mut hash = TokenHash::default();
    for (byte, pair) in hash.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(hash)
}
