//! Parses `auth.aws`.

use std::path::Path;

use holdfast_proto::input::expand_home;
use holdfast_upstream::{
    http::spec::auth::{AwsAuth, AwsKeys, WebIdentity},
    template::TextTemplate,
};

use super::{fixed_url, needed, not_empty, secret};
use crate::{
    fields::{Fields, SectionKeys},
    secrets::{DeclaredSecrets, check_secrets},
};

pub(crate) const AWS: SectionKeys = SectionKeys::new(&[
    "region",
    "service",
    "access_key_id",
    "secret_access_key",
    "session_token",
    "role_arn",
    "web_identity_token_file",
    "sts_url",
]);
const OF_STATIC_KEYS: [&str; 3] = ["access_key_id", "secret_access_key", "session_token"];
const OF_WEB_IDENTITY: [&str; 3] = ["role_arn", "web_identity_token_file", "sts_url"];

pub(in crate::upstreams) fn aws(
    mut fields: Fields<'_>,
    secrets: &DeclaredSecrets,
) -> Option<AwsAuth> {
    let region = needed(&mut fields, "region", label);
    let service = fields.parsed("service", label);
    let has_any = |keys: [&str; 3]| keys.iter().any(|key| fields.has(key));
    let keys = match (has_any(OF_STATIC_KEYS), has_any(OF_WEB_IDENTITY)) {
        (true, false) => static_keys(&mut fields, secrets),
        (false, true) => web_identity(&mut fields, region.as_deref()?),
        _ => {
            let reason = format!(
                "`{}` needs either `access_key_id` and `secret_access_key`, or `role_arn` and `web_identity_token_file`",
                fields.name
            );
            fields.problems.add(&fields.place, reason);
            None
        }
    };
    Some(AwsAuth {
        region: region?,
        service: service.map_or_else(|| "s3".to_owned(), |set| set.value),
        keys: keys?,
    })
}

fn static_keys(fields: &mut Fields<'_>, secrets: &DeclaredSecrets) -> Option<AwsKeys> {
    let place = fields.place_of("access_key_id");
    let id = needed(fields, "access_key_id", |text| {
        let id = TextTemplate::parse(text).ok();
        id.filter(|id| !text.is_empty() && !id.depends_on_key())
            .ok_or("expected a key's ID or `${secret:name}`")
    });
    let named = id.iter().flat_map(TextTemplate::secrets);
    check_secrets(fields, "access_key_id", &place, named, secrets);
    let key = secret(fields, "secret_access_key", secrets);
    let session_token = fields
        .has("session_token")
        .then(|| secret(fields, "session_token", secrets));
    Some(AwsKeys::Static {
        id: id?,
        key: key?,
        session_token: session_token.flatten(),
    })
}

fn web_identity(fields: &mut Fields<'_>, region: &str) -> Option<AwsKeys> {
    let role_arn = needed(fields, "role_arn", not_empty);
    let token_file = needed(fields, "web_identity_token_file", not_empty);
    let sts_url = match fields.parsed("sts_url", fixed_url) {
        Some(url) => url.value,
        None => {
            let partition = if region.starts_with("cn-") { ".cn" } else { "" };
            let url = fixed_url(&format!("https://sts.{region}.amazonaws.com{partition}/"));
            fields
                .problems
                .check(&fields.place, &fields.full("region"), url)?
        }
    };
    Some(AwsKeys::WebIdentity(WebIdentity {
        role_arn: role_arn?,
        token_file: expand_home(Path::new(&token_file?)),
        sts_url,
    }))
}

fn label(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if text.is_empty() || !text.bytes().all(is_allowed) {
        return Err(format!(
            "`{text}` is not a name such as `eu-west-1` or `s3`"
        ));
    }
    Ok(text.to_owned())
}
