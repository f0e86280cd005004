//! The URL of a forward proxy: `http://[user[:${secret:name}]@]host[:port]`.

use percent_encoding::percent_decode_str;
use url::{Host, Url};

use super::{Part, TemplateKind, parts, starts_with_ignoring_case};

const SCHEME: &str = "http://";

/// The address of a forward proxy and the credentials for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyUrl {
    pub(crate) host: Host,
    pub(crate) port: u16,
    pub(crate) user: Option<String>,
    /// The name of the secret that holds the password.
    pub password_secret: Option<String>,
}

impl ProxyUrl {
    /// Parses `text`. The error never quotes it, since it may contain a password.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const EXPECTED: &str = "expected `http://host:port`, also for https upstreams";
        if !starts_with_ignoring_case(text, SCHEME) {
            return Err(EXPECTED);
        }
        let authority = &text[SCHEME.len()..];
        let (userinfo, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let url = Url::parse(&format!("{SCHEME}{address}")).map_err(|_| EXPECTED)?;
        if url.path() != "/" || address.contains(['?', '#', '{', '}']) {
            return Err(EXPECTED);
        }
        let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
        let password_secret = match parts(password, TemplateKind::Text).as_deref() {
            Ok([]) => None,
            Ok([Part::Secret(name)]) => Some(name.clone()),
            _ => {
                return Err(
                    "declare the password in `secrets` and write `http://user:${secret:name}@host:port`",
                );
            }
        };
        let user = percent_decode_str(user).decode_utf8_lossy();
        Ok(Self {
            host: url.host().ok_or(EXPECTED)?.to_owned(),
            port: url.port_or_known_default().ok_or(EXPECTED)?,
            user: (!userinfo.is_empty()).then(|| user.into_owned()),
            password_secret,
        })
    }
}
