//! Recognizes the request headers that hold a session or another secret, although their names do not end
//! like a credential's.
//!
//! A proxy treats them as it treats a cookie. A wrong match costs no answer: the caller gets
//! a cache of its own, and the origin still gets the header and the upstream's credential.

use super::{credentials::is_exempt, incidental::is_incidental};

/// Returns whether a lower-case header name is that of a widely used API's session or credential.
pub fn is_well_known(name: &str) -> bool {
    matches!(
        name,
        "jenkins-crumb"
            | "unleash-instanceid"
            | "vmware-api-session-id"
            | "x-amzn-oidc-data"
            | "x-jfrog-art-api"
            | "x-metabase-session"
            | "x-ms-client-principal"
            | "x-registry-config"
            | "x-wp-nonce"
            | "x-wsse"
    )
}

/// Returns whether a header with this lower-case name holds a session or a secret.
pub fn is_session(name: &str) -> bool {
    match name {
        // Almost every request has these.
        "accept" | "accept-encoding" | "connection" | "host" | "user-agent" => false,
        _ => {
            is_well_known(name)
                || (has_secret_word(name) && !is_exempt(name) && !is_incidental(name, b""))
        }
    }
}

fn has_secret_word(name: &str) -> bool {
    let begins_word = |start: usize| {
        let rest = &name.as_bytes()[start..];
        let is_any = |words: &[&str]| words.iter().any(|word| rest.starts_with(word.as_bytes()));
        match rest[0] {
            b'a' => is_any(&[
                "apikey",
                "api-key",
                "api_key",
                "authentication",
                "authorization",
            ]),
            b'b' => is_any(&["bearer"]),
            b'c' => is_any(&["credential"]),
            b'j' => is_any(&["jwt"]),
            b'p' => is_any(&["passcode", "passphrase", "passwd", "password"]),
            b's' => is_any(&["secret", "sessid", "session"]),
            b't' => is_any(&["token"]),
            _ => false,
        }
    };
    // Harmless words contain these, so they must stand alone.
    let is_short_word = |word: &str| {
        matches!(
            word,
            "csrf" | "mfa" | "otp" | "pass" | "pwd" | "sess" | "sid" | "totp" | "xsrf"
        )
    };
    let words = || name.rsplit(['-', '_']);
    match words().next() {
        Some("ticket") => true,
        // These describe a secret, or count a model's tokens.
        Some("mode" | "seconds" | "tokenizer" | "tokens" | "ttl" | "type") => false,
        _ => words().any(is_short_word) || (0..name.len()).any(begins_word),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_told_from_telemetry_and_metadata() {
        for name in [
            "sessionid",
            "mcp-session-id",
            "x_php_sessid",
            "x-chkp-sid",
            "x-token-v2",
            "x-otp-code",
            "x-jfrog-art-api",
        ] {
            assert!(is_session(name), "{name}");
        }
        for name in [
            "npm-session",
            "kubectl-session",
            "x-amz-meta-session",
            "x-amz-client-token",
            "x-snowflake-authorization-token-type",
            "x-bypass",
            "x-tenant",
        ] {
            assert!(!is_session(name), "{name}");
        }
    }
}
