//! Finds the request headers that choose an account, a tenant or an API version. Origins rarely list
//! them in `Vary`, so a proxy adds them to the key itself.

/// Returns whether a lower-case header name chooses an account in a widely used API.
pub fn is_well_known(name: &[u8]) -> bool {
    matches!(
        name,
        b"accept-profile"
            | b"as-user"
            | b"dropbox-api-path-root"
            | b"dropbox-api-select-admin"
            | b"dropbox-api-select-user"
            | b"es-security-runas-user"
            | b"fiware-service"
            | b"impersonate-group"
            | b"impersonate-uid"
            | b"impersonate-user"
            | b"login-customer-id"
            | b"on-behalf-of"
            | b"openai-organization"
            | b"openai-project"
            | b"securitytenant"
            | b"stripe-account"
            | b"stripe-context"
            | b"stripe-version"
            | b"sudo"
            | b"x-account-id"
            | b"x-consul-namespace"
            | b"x-consul-partition"
            | b"x-goog-user-project"
            | b"x-grafana-org-id"
            | b"x-hasura-role"
            | b"x-hasura-user-id"
            | b"x-nomad-namespace"
            | b"x-okapi-tenant"
            | b"x-on-behalf-of"
            | b"x-org-id"
            | b"x-organization-id"
            | b"x-scope-orgid"
            | b"x-tenant-id"
            | b"x-vault-namespace"
            | b"xero-tenant-id"
    )
}

/// Returns the selection of these header lines, in the format of a selection by `Vary`. Its digest is
/// part of a key, so the text is a stored format.
pub fn selection<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<u8> {
    let mut fields: Vec<_> = fields.collect();
    fields.sort_by_key(|(name, _)| *name);
    let mut text = Vec::new();
    for lines in fields.chunk_by(|one, other| one.0 == other.0) {
        let values = lines.iter().map(|(_, value)| *value);
        super::variants::list_values(&mut text, lines[0].0, values);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_ignores_the_order_of_names_but_not_of_values() {
        let of = |fields: &[(&str, &str)]| {
            let fields = fields.iter();
            selection(fields.map(|(name, value)| (name.as_bytes(), value.as_bytes())))
        };
        assert_eq!(of(&[]), b"");
        assert_eq!(of(&[("b", "2"), ("a", ""), ("b", "1")]), b"a, \nb, 2, 1\n");
    }
}
