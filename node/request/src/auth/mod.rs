//! Authenticates clients and checks their permissions, for every protocol.
//!
//! ```text
//! no `auth`               everything is allowed
//! token or certificate    `read` and `write` by key, `admin` for the cluster and upstreams
//! no credentials          `public` keys; otherwise UNAUTHENTICATED
//! another node            everything: that node has authorized the client
//! ```
//! Grants match a key's name in every database, as Redis ACLs do. All methods take stored keys.
//!
//! A refusal never reveals whether a key exists. Tokens are configured only as hashes, compared in
//! constant time, and never displayed.

mod budget;
mod credentials;
mod permission;
mod token_index;

use std::{sync::Arc, time::Duration};

use holdfast_error::Error;
use holdfast_net::tls::NamePattern;
use holdfast_policy::glob::Glob;
use holdfast_proto::{
    database::{self, MARKER},
    reason,
};

pub use self::{
    budget::Budget,
    credentials::{Credentials, hash as hash_token},
    permission::{ClientRequest, Permission, Subject},
};
use self::{permission::WriteScope, token_index::TokenIndex};

/// SHA-256 of a token.
pub type TokenHash = [u8; 32];

/// The access rules. Immutable: a reload replaces them.
#[derive(Debug, Default, PartialEq)]
pub struct Access(Option<ClientTable>);

#[derive(Debug, Clone, PartialEq)]
struct ClientTable {
    clients: Vec<Client>,
    tokens: TokenIndex,
    /// The principal of requests without credentials.
    public: Arc<Principal>,
}

/// A configured client.
#[derive(Clone, PartialEq)]
pub struct Client {
    pub tokens: Vec<TokenHash>,
    pub certificates: Vec<NamePattern>,
    pub principal: Arc<Principal>,
}

/// The identity, permissions and limits that a request runs under.
#[derive(Debug, Clone, Default)]
pub struct Principal {
    name: String,
    permissions: Permissions,
    budget: Arc<Budget>,
}

#[derive(Debug, Clone, Default, PartialEq)]
enum Permissions {
    #[default]
    Everything,
    Limited {
        read: Vec<Glob>,
        write: Vec<Glob>,
        admin: bool,
        /// Refusals are then UNAUTHENTICATED, because credentials might help.
        is_anonymous: bool,
    },
}

/// The permissions configured for a client.
#[derive(Debug, Clone, Default)]
pub struct Grant {
    pub read: Vec<Glob>,
    pub write: Vec<Glob>,
    pub admin: bool,
}

impl Access {
    /// Builds the rules. Keys that match `public` are readable with or without credentials.
    pub fn of(clients: Vec<Client>, public: Vec<Glob>) -> Self {
        let public = Principal {
            name: String::new(),
            permissions: Permissions::Limited {
                read: public,
                write: Vec::new(),
                admin: false,
                is_anonymous: true,
            },
            budget: Arc::default(),
        };
        Self(Some(ClientTable {
            tokens: TokenIndex::of(&clients),
            clients,
            public: Arc::new(public),
        }))
    }

    /// Returns these rules with the budgets from `before` whose limits are unchanged, so that a reload
    /// does not reset a client's usage.
    pub fn after(&self, before: &Self) -> Self {
        let (Some(known), Some(before)) = (&self.0, &before.0) else {
            return Self(self.0.clone());
        };
        let mut known = known.clone();
        for client in &mut known.clients {
            let was = before
                .clients
                .iter()
                .find(|was| was.principal.name == client.principal.name);
            let budget = was.map(|was| &was.principal.budget);
            let kept = budget.filter(|budget| budget.has_same_limits(&client.principal.budget));
            if let Some(budget) = kept.cloned() {
                let principal = Principal::clone(&client.principal);
                client.principal = Arc::new(Principal {
                    budget,
                    ..principal
                });
            }
        }
        Self(Some(known))
    }

    /// Returns the patterns of all grants.
    pub fn patterns(&self) -> Vec<&Glob> {
        let mut patterns = Vec::new();
        let clients = self.0.iter().flat_map(|table| &table.clients);
        let public = self.0.iter().map(|table| &table.public);
        for principal in clients.map(|client| &client.principal).chain(public) {
            if let Permissions::Limited { read, write, .. } = &principal.permissions {
                patterns.extend(read.iter().chain(write));
            }
        }
        patterns
    }

    /// Returns true if authentication is disabled.
    pub fn is_open(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the principal for the credentials. An unknown token is refused even for public keys, so
    /// that the client learns that it is invalid.
    pub fn identify(&self, shown: &Credentials<'_>) -> Result<Arc<Principal>, Error> {
        let Some(known) = &self.0 else {
            return Ok(Arc::default());
        };
        if let Some(token) = shown.token()? {
            let unknown = || {
                Error::new(
                    reason::UNAUTHENTICATED,
                    "invalid token: it matches no configured client",
                )
            };
            let client = &known.clients[known.tokens.position(token).ok_or_else(unknown)?];
            return Ok(client.principal.clone());
        }
        // An exact name takes precedence over a pattern.
        let named = |exactly: bool| {
            let certificate = shown.certificate?;
            known.clients.iter().find(|client| {
                let patterns = client.certificates.iter();
                let mut patterns = patterns.filter(|pattern| pattern.is_exact() == exactly);
                patterns.any(|pattern| certificate.has(pattern))
            })
        };
        let client = named(true).or_else(|| named(false));
        Ok(client
            .map_or(&known.public, |client| &client.principal)
            .clone())
    }
}

/// Compares names and permissions, and ignores budgets.
impl PartialEq for Principal {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.permissions == other.permissions
    }
}

impl Principal {
    pub fn client(name: String, grant: Grant, public: &[Glob], budget: Budget) -> Self {
        let Grant {
            mut read,
            write,
            admin,
        } = grant;
        read.extend_from_slice(public);
        Self {
            name,
            permissions: Permissions::Limited {
                read,
                write,
                admin,
                is_anonymous: false,
            },
            budget: Arc::new(budget),
        }
    }

    /// Returns the principal for a request that another node has authorized.
    pub(crate) fn forwarded(name: String) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Returns the client's name, which is empty for anonymous requests.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Returns whether `auth` is configured and this client is an admin.
    pub(crate) fn is_admin(&self) -> bool {
        matches!(self.permissions, Permissions::Limited { admin: true, .. })
    }

    /// Returns whether `auth` is configured and the caller matches no client.
    pub fn is_anonymous(&self) -> bool {
        matches!(
            self.permissions,
            Permissions::Limited {
                is_anonymous: true,
                ..
            }
        )
    }

    /// Refuses anonymous mutations, and anonymous reads unless some keys are public.
    pub(crate) fn require_credentials(&self, is_mutation: bool) -> Result<(), Error> {
        if is_mutation && self.is_anonymous() {
            return Err(self.refusal("write"));
        }
        self.check(&Permission::ReadEach)
    }

    /// Returns where a scan resumes after the forbidden `key`, or `None` if no later key is readable.
    pub fn reads_on_from(&self, key: &[u8]) -> Option<Vec<u8>> {
        let behind = [key, &[0]].concat();
        let Permissions::Limited { read, .. } = &self.permissions else {
            return Some(behind);
        };
        let name = database::name(key);
        let head = &key[..key.len() - name.len()];
        let begins = read.iter().map(Glob::literal_prefix);
        let places = begins.filter_map(|begin| {
            if name.starts_with(&begin) || head == MARKER {
                Some(behind.clone())
            } else {
                (begin.as_slice() > name).then(|| [head, begin.as_slice()].concat())
            }
        });
        places.min().or_else(|| {
            let next_database = head.get(MARKER.len())?.checked_add(1)?;
            Some([&MARKER[..], &[next_database]].concat())
        })
    }

    pub fn may_read_all(&self) -> bool {
        match &self.permissions {
            Permissions::Everything => true,
            Permissions::Limited { read, .. } => covers(read, &Glob::default()),
        }
    }

    /// Returns whether any key with this prefix could be readable.
    pub fn may_read_under(&self, prefix: &[u8]) -> bool {
        let Permissions::Limited { read, .. } = &self.permissions else {
            return true;
        };
        let prefix = database::name(prefix);
        let mut begins = read.iter().map(Glob::literal_prefix);
        begins.any(|begin| begin.starts_with(prefix) || prefix.starts_with(&begin))
    }

    pub fn may_read_all_under(&self, prefix: &[u8]) -> bool {
        let prefix = database::name(prefix);
        match &self.permissions {
            Permissions::Everything => true,
            Permissions::Limited { read, .. } => covers(read, &Glob::beginning_with(prefix)),
        }
    }

    pub fn may_read(&self, key: &[u8]) -> bool {
        match &self.permissions {
            Permissions::Everything => true,
            Permissions::Limited { read, .. } => matches(read, key),
        }
    }

    /// Like `may_read`, but returns the refusal.
    pub fn check_read(&self, key: &[u8]) -> Result<(), Error> {
        if self.may_read(key) {
            Ok(())
        } else {
            Err(self.refusal("read this key"))
        }
    }

    /// Checks a permission. For `ReadEach`, the cache also checks each key.
    pub(crate) fn check(&self, asked: &Permission<'_>) -> Result<(), Error> {
        let Permissions::Limited {
            write,
            admin,
            is_anonymous,
            read,
        } = &self.permissions
        else {
            return Ok(());
        };
        let (may, what) = match asked {
            Permission::Read(key) => (matches(read, key), "read this key"),
            Permission::Write(key) => (matches(write, key), "write this key"),
            Permission::Lease(key) => (
                matches(read, key) && matches(write, key),
                "read and write this key",
            ),
            Permission::WriteMany(wide) => {
                let all = match wide {
                    WriteScope::Prefix(prefix) => WriteScope::Prefix(database::name(prefix)).all(),
                    WriteScope::All | WriteScope::Tag => wide.all(),
                };
                (
                    covers(write, &all),
                    "write every key that this request can affect: it needs write access to the whole prefix, or to `*` for a tag or all keys",
                )
            }
            Permission::All(parts) => return parts.iter().try_for_each(|part| self.check(part)),
            Permission::Admin => (*admin, "perform this operation: it needs admin access"),
            // Anonymous callers pass only if some keys are public.
            Permission::ReadEach => (!is_anonymous || !read.is_empty(), "read any key"),
        };
        if may { Ok(()) } else { Err(self.refusal(what)) }
    }

    /// Builds a refusal, which does not depend on whether the key exists.
    fn refusal(&self, what: &str) -> Error {
        match &self.permissions {
            Permissions::Limited {
                is_anonymous: true, ..
            } => Error::new(
                reason::UNAUTHENTICATED,
                "authentication required: send a token or client certificate that belongs to a configured client",
            ),
            _ => Error::new(
                reason::PERMISSION_DENIED,
                format!("client `{}` is not allowed to {what}", self.name),
            ),
        }
    }

    /// Charges one request to the client's rate limit.
    pub(crate) fn charge_request(&self, now: Duration) -> Result<(), Error> {
        self.budget.take(now).map_err(|wait| {
            let message = format!(
                "client `{}` exceeded its request rate limit; retry later",
                self.name
            );
            Error::new(reason::RATE_LIMITED, message).with_retry_after(wait)
        })
    }
}

/// Omits the token hashes.
impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("certificates", &self.certificates)
            .field("principal", &self.principal)
            .finish_non_exhaustive()
    }
}

/// Returns whether any glob matches the name of a stored key.
fn matches(globs: &[Glob], key: &[u8]) -> bool {
    let name = database::name(key);
    globs.iter().any(|glob| glob.matches(name))
}

/// Returns whether a single glob covers `all`. Unions of globs are not considered.
fn covers(globs: &[Glob], all: &Glob) -> bool {
    globs.iter().any(|glob| glob.covers(all))
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;
    use holdfast_net::tls::Certificate;

    use super::*;

    fn globs(texts: &[&str]) -> Vec<Glob> {
        texts
            .iter()
            .map(|text| Glob::parse(text).unwrap())
            .collect()
    }

    fn client(name: &str, read: &[&str], write: &[&str], admin: bool) -> Client {
        let grant = Grant {
            read: globs(read),
            write: globs(write),
            admin,
        };
        let public = globs(&["public/*"]);
        Client {
            tokens: vec![credentials::hash(name.as_bytes())],
            certificates: vec![format!("{name}.svc").parse().unwrap()],
            principal: Arc::new(Principal::client(
                name.to_owned(),
                grant,
                &public,
                Budget::default(),
            )),
        }
    }

    fn access() -> Access {
        let clients = vec![
            client("web", &["user/*"], &[], false),
            client("jobs", &["*"], &["job/*"], false),
            client("ops", &["*"], &["*"], true),
            client("retired", &[], &[], false),
            client("blind", &[], &["*"], false),
        ];
        Access::of(clients, globs(&["public/*"]))
    }

    fn bearer(token: &str) -> Result<Arc<Principal>, Error> {
        let header = format!("Bearer {token}");
        access().identify(&Credentials {
            authorization: Some(header.as_bytes()),
            certificate: None,
        })
    }

    fn code(result: Result<(), Error>) -> Code {
        result.map_or_else(|error| error.code(), |()| Code::Ok)
    }

    #[test]
    fn permissions_follow_client_globs() {
        use Code::{Ok as Yes, PermissionDenied as No};
        let all = Permission::WriteMany(WriteScope::All);
        let under = |prefix| Permission::WriteMany(WriteScope::Prefix(prefix));
        let tag = Permission::WriteMany(WriteScope::Tag);
        for (name, asked, expected) in [
            ("web", Permission::Read(b"user/1"), Yes),
            ("web", Permission::Read(b"user/a/b"), Yes),
            ("web", Permission::Read(b"job/1"), No),
            ("web", Permission::Read(b"public/1"), Yes),
            ("web", Permission::Write(b"user/1"), No),
            ("web", Permission::Admin, No),
            ("web", Permission::ReadEach, Yes),
            ("jobs", Permission::Write(b"job/1"), Yes),
            ("jobs", Permission::Write(b"user/1"), No),
            ("jobs", Permission::Lease(b"job/1"), Yes),
            ("jobs", Permission::Lease(b"user/1"), No),
            ("blind", Permission::Lease(b"job/1"), No),
            ("jobs", under(b"job/1"), Yes),
            ("jobs", under(b"jo"), No),
            ("jobs", Permission::WriteMany(WriteScope::All), No),
            ("jobs", tag, No),
            ("ops", all, Yes),
            ("ops", Permission::WriteMany(WriteScope::Tag), Yes),
            ("ops", Permission::Admin, Yes),
            ("retired", Permission::Read(b"user/1"), No),
        ] {
            let principal = bearer(name).unwrap();
            assert_eq!(code(principal.check(&asked)), expected, "{name} {asked:?}");
        }
    }

    #[test]
    fn anonymous_client_reads_only_public_keys() {
        let nobody = access().identify(&Credentials::default()).unwrap();
        assert_eq!(code(nobody.check(&Permission::Read(b"public/1"))), Code::Ok);
        for asked in [
            Permission::Read(b"user/1"),
            Permission::Write(b"public/1"),
            Permission::Admin,
        ] {
            assert_eq!(
                code(nobody.check(&asked)),
                Code::Unauthenticated,
                "{asked:?}"
            );
        }
        assert!(nobody.name().is_empty());
    }

    #[test]
    fn unknown_token_is_rejected() {
        let refused = bearer("hunter2").unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        assert!(!refused.to_string().contains("hunter2"));
    }

    #[test]
    fn token_takes_precedence_over_certificate() {
        let certificate = Certificate {
            names: vec!["jobs.svc".into()],
            expires_at: 0,
            lifetime: 0,
        };
        let mut shown = Credentials {
            authorization: None,
            certificate: Some(&certificate),
        };
        assert_eq!(access().identify(&shown).unwrap().name(), "jobs");
        shown.authorization = Some(b"Bearer ops");
        assert_eq!(access().identify(&shown).unwrap().name(), "ops");
        let stranger = Certificate {
            names: vec!["other.svc".into()],
            expires_at: 0,
            lifetime: 0,
        };
        let shown = Credentials {
            authorization: None,
            certificate: Some(&stranger),
        };
        assert_eq!(access().identify(&shown).unwrap().name(), "");
    }

    #[test]
    fn scan_skips_to_next_readable_prefix() {
        let web = bearer("web").unwrap();
        let from = |key: &[u8]| web.reads_on_from(key);
        assert_eq!(from(b"job/1").unwrap(), b"public/");
        assert_eq!(from(b"public").unwrap(), b"public/");
        assert_eq!(from(b"q").unwrap(), b"user/");
        assert_eq!(from(b"user/1").unwrap(), b"user/1\0");
        assert_eq!(from(b"usfr"), None);
        assert_eq!(bearer("ops").unwrap().reads_on_from(b"a").unwrap(), b"a\0");
    }

    #[test]
    fn grants_match_the_name_in_every_database() {
        let stored = |number: u8, name: &str| [&MARKER[..], &[number], name.as_bytes()].concat();
        let (web, jobs) = (bearer("web").unwrap(), bearer("jobs").unwrap());
        assert!(web.may_read(&stored(1, "user/1")) && !web.may_read(&stored(1, "job/1")));
        let from = |key: Vec<u8>| web.reads_on_from(&key).unwrap();
        assert_eq!(from(stored(1, "q")), stored(1, "user/"));
        assert_eq!(from(stored(1, "z")), stored(2, ""));
        let deletes = |principal: &Principal, prefix: &[u8]| {
            let asked = Permission::WriteMany(WriteScope::Prefix(prefix));
            principal.check(&asked).is_ok()
        };
        assert!(deletes(&jobs, &stored(1, "job/")) && !deletes(&jobs, &stored(1, "")));
        // This pattern matches the marker, but not every name behind it.
        let most = client("most", &[], &["[!a]*"], false).principal;
        assert!(!deletes(&most, MARKER) && deletes(&bearer("ops").unwrap(), MARKER));
    }

    #[test]
    fn prefix_access_is_full_partial_or_none() {
        let web = bearer("web").unwrap();
        let some_and_all =
            |prefix: &[u8]| (web.may_read_under(prefix), web.may_read_all_under(prefix));
        assert_eq!(some_and_all(b"user/7"), (true, true));
        assert_eq!(some_and_all(b"us"), (true, false));
        assert_eq!(some_and_all(b"job/"), (false, false));
        assert!(bearer("ops").unwrap().may_read_all_under(b"job/"));
    }

    #[test]
    fn access_equality_compares_names_and_grants() {
        assert!(access() == access() && access() != Access::default());
        let public = || globs(&["public/*"]);
        let one = |name, read: &[&str]| Access::of(vec![client(name, read, &[], false)], public());
        assert!(one("web", &["user/*"]) == one("web", &["user/*"]));
        assert!(one("web", &["user/*"]) != one("web", &["*"]));
        assert!(one("web", &["user/*"]) != one("app", &["user/*"]));
    }

    #[test]
    fn disabled_auth_allows_everything() {
        let anybody = Access::default().identify(&Credentials {
            authorization: Some(b"nonsense"),
            certificate: None,
        });
        assert_eq!(code(anybody.unwrap().check(&Permission::Admin)), Code::Ok);
    }
}
