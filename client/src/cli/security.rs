//! The CLI's TLS and credential options. A token is never passed as an argument, where every user
//! of the machine could read it.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
};

use clap::Args;
use holdfast_proto::{
    input::{InvalidText, decode_text},
    tls::normalize_pem,
};

use super::{failure::Failure, paths};
use crate::{Builder, Tls};

const TOKEN: &str = "HOLDFAST_TOKEN";

#[derive(Debug, Args)]
#[command(next_help_heading = "Security")]
pub(super) struct SecurityArguments {
    /// Use TLS and trust this CA (PEM). To trust the system's CAs instead, use https:// endpoints
    #[arg(long, global = true, env = "HOLDFAST_CA", value_name = "FILE", value_parser = paths::parser())]
    ca: Option<PathBuf>,

    /// Client certificate (PEM)
    #[arg(long, global = true, env = "HOLDFAST_CERT", value_name = "FILE", value_parser = paths::parser())]
    cert: Option<PathBuf>,

    /// Private key of the client certificate (PEM)
    // Needs its own ID, because most commands have an argument named `key`.
    #[arg(
        id = "private_key",
        long = "key",
        global = true,
        env = "HOLDFAST_KEY",
        value_name = "FILE",
        value_parser = paths::parser()
    )]
    key: Option<PathBuf>,

    /// Name to expect in the nodes' certificates, if it differs from the endpoint's host
    #[arg(long, global = true, env = "HOLDFAST_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,

    /// File containing the authentication token. Alternatively, set HOLDFAST_TOKEN to the token
    /// itself
    #[arg(long, global = true, env = "HOLDFAST_TOKEN_FILE", value_name = "FILE", value_parser = paths::parser())]
    token_file: Option<PathBuf>,
}

impl SecurityArguments {
    pub(super) fn uses_tls(&self, endpoints: &[String]) -> bool {
        self.ca.is_some()
            || self.cert.is_some()
            || self.server_name.is_some()
            || endpoints.iter().any(|one| one.starts_with("https://"))
    }

    pub(super) fn apply(self, mut builder: Builder) -> Result<Builder, Failure> {
        let Self {
            ca,
            cert,
            key,
            server_name,
            token_file,
        } = self;
        if ca.is_some() || cert.is_some() || key.is_some() || server_name.is_some() {
            let mut tls = Tls::new();
            if let Some(ca) = ca {
                tls = tls.ca(read_pem("ca", &ca)?);
            }
            match (cert, key) {
                (Some(cert), Some(key)) => {
                    tls = tls.identity(read_pem("cert", &cert)?, read_pem("key", &key)?);
                }
                (None, None) => {}
                (Some(_), None) => return Err(Failure::usage("key", "--cert needs --key")),
                (None, Some(_)) => return Err(Failure::usage("cert", "--key needs --cert")),
            }
            if let Some(name) = server_name {
                tls = tls.server_name(name);
            }
            builder = builder.tls(tls);
        }
        let token = match token_file {
            Some(file) => Some(read_token(&file)?),
            // The variable is often set with `$(cat FILE)`, so it is cleaned like a file.
            None => std::env::var(TOKEN)
                .ok()
                .and_then(|token| token_in(token.as_bytes()).ok()),
        };
        Ok(match token.filter(|token| !token.is_empty()) {
            Some(token) => builder.token(token),
            None => builder,
        })
    }
}

fn read_token(file: &Path) -> Result<String, Failure> {
    const FIELD: &str = "token_file";
    let token = token_in(&read(FIELD, file)?).map_err(|why| invalid_file(FIELD, file, why))?;
    if token.is_empty() {
        let why = "the token file is empty; write the token to it, or omit --token-file";
        return Err(invalid_file(FIELD, file, why));
    }
    Ok(token)
}

fn token_in(bytes: &[u8]) -> Result<String, InvalidText> {
    Ok(decode_text(bytes)?.trim_ascii().to_owned())
}

fn read_pem(field: &str, file: &Path) -> Result<Vec<u8>, Failure> {
    const BEGIN: &[u8] = b"-----BEGIN";
    let pem = normalize_pem(&read(field, file)?);
    if !pem.windows(BEGIN.len()).any(|window| window == BEGIN) {
        let why = "expected PEM text, but the file has no `-----BEGIN` line";
        return Err(invalid_file(field, file, why));
    }
    Ok(pem)
}

fn read(field: &str, file: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(file).map_err(|why| invalid_file(field, file, why))
}

fn invalid_file(field: &str, file: &Path, why: impl Display) -> Failure {
    Failure::usage(field, format!("`{}`: {why}", file.display()))
}
