//! The `url` of a PostgreSQL upstream: a libpq connection URL without a password, and with stricter
//! TLS defaults than libpq's.

use std::path::PathBuf;

use holdfast_postgres::{ConnectOptions, SslMode, UrlError};

/// Connection options, without the password.
#[derive(Debug, Clone)]
pub struct Server(pub(super) ConnectOptions);

/// Why a PostgreSQL URL is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidServer {
    #[error("the URL must start with postgres://")]
    Scheme,
    #[error("the URL must not contain a password; set `password: ${{secret:name}}` instead")]
    Password,
    #[error("the URL has no user; expected postgres://user@host/database")]
    NoUser,
    #[error("the URL has no host; expected postgres://user@host/database")]
    NoHost,
    #[error("`sslmode` must be disable, allow, prefer, require, verify-ca or verify-full")]
    Encryption,
    #[error("`sslmode=disable` and `tls` contradict each other")]
    Contradiction,
    #[error("{0}")]
    Malformed(String),
}

impl Server {
    /// Parses `url`. TLS is the default unless every host is local. `has_tls` is true if the
    /// configuration has TLS settings.
    pub fn parse(url: &str, has_tls: bool) -> Result<Self, InvalidServer> {
        let mut options = ConnectOptions::parse(url).map_err(|error| match error {
            UrlError::Scheme => InvalidServer::Scheme,
            UrlError::NoHost => InvalidServer::NoHost,
            UrlError::Value {
                name: "sslmode", ..
            } => InvalidServer::Encryption,
            other => InvalidServer::Malformed(other.to_string()),
        })?;
        if options.session.get_password().is_some() {
            return Err(InvalidServer::Password);
        }
        if options.session.get_user().is_none() {
            return Err(InvalidServer::NoUser);
        }
        options.tls.mode = Some(match options.tls.mode {
            Some(SslMode::Disable) if has_tls => return Err(InvalidServer::Contradiction),
            // A CA given as `tls.ca` must not turn the name check off, as `sslrootcert` does.
            Some(SslMode::Require) if options.tls.roots.is_none() => SslMode::VerifyFull,
            Some(mode) => mode,
            None if options.is_local() && !has_tls && options.tls.files.is_empty() => {
                SslMode::Disable
            }
            None => SslMode::VerifyFull,
        });
        Ok(Self(options))
    }

    /// Returns the certificate and key files that the URL names.
    pub fn files(&self) -> &[PathBuf] {
        &self.0.tls.files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_encrypted(url: &str, has_tls: bool) -> bool {
        let server = Server::parse(url, has_tls).unwrap_or_else(|error| panic!("{url}: {error}"));
        server.0.tls.mode == Some(SslMode::VerifyFull)
    }

    #[test]
    fn only_local_hosts_default_to_plaintext() {
        for (url, expected) in [
            ("postgres://u@db.example.com/app", true),
            ("postgresql://u@10.0.0.1:5433/app", true),
            ("postgres://u@db/app?sslmode=disable", false),
            ("postgres://u@localhost/app", false),
            ("postgres://u@127.0.0.1/app", false),
            ("postgres://u@[::1]/app", false),
            ("postgres://u@%2Frun%2Fpostgresql/app", false),
            ("postgres://u@localhost/app?hostaddr=10.0.0.1", true),
            ("postgres://u@db/app?sslmode=require", true),
            ("postgres://u@localhost,db/app", true),
            ("postgres://u@localhost/app?sslmode=verify-full", true),
        ] {
            assert_eq!(is_encrypted(url, false), expected, "{url}");
        }
        assert!(is_encrypted("postgres://u@localhost/app", true));
    }

    #[test]
    fn invalid_url_error_hides_the_password() {
        for (url, why) in [
            ("host=db user=u password=hunter2", "postgres://"),
            ("postgres://u:hunter2@db/app", "secret"),
            ("postgres://u:hunter2/x@db/app", "secret"),
            ("postgres://u@db/app?password=hunter2", "secret"),
            ("postgres://u:hun?ter2@db/app", "secret"),
            ("postgres://db/app", "user"),
            ("postgres://u@/app", "host"),
            ("postgres://u@db/app?sslmode=always", "verify-full"),
            ("postgres://u@db/app?sslcrl=revoked.pem", "`sslcrl`"),
            ("postgres://u@db:hunter2/app", "port"),
        ] {
            let error = Server::parse(url, false).unwrap_err().to_string();
            assert!(
                error.contains(why) && !error.contains("ter2"),
                "{url}: {error}"
            );
        }
        let both = Server::parse("postgres://u@db/app?sslmode=disable", true);
        assert!(matches!(both, Err(InvalidServer::Contradiction)));
    }
}
