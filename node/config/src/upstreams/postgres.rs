//! Parses `postgres` upstreams.

use holdfast_policy::is_tag;
use holdfast_proto::limits::{TAG_BYTES_MAX, TAGS_MAX};
use holdfast_upstream::{
    Spec,
    postgres::{PostgresSpec, ResultTags, Server, Shape, Statement},
    template::TextTemplate,
};

use super::{Kind, UpstreamContext};
use crate::{
    error::Place,
    fields::{Fields, Located, SectionKeys},
    secrets::check_secrets,
    tls,
};

pub(super) const KIND: Kind = Kind {
    name: "postgres",
    keys: &POSTGRES,
    needs: "postgres: {url: …, query: …}",
    has_batches: true,
    read,
};
pub(crate) const POSTGRES: SectionKeys = SectionKeys::new(&[
    "url",
    "password",
    "tls",
    "query",
    "params",
    "result",
    "tags_column",
    "overflow_tags",
    "version_query",
    "listen",
    "listen_tags",
    "listen_url",
]);
const PARAMETERS_MAX: usize = 32;
/// PostgreSQL's limit, beyond which it truncates a name.
const NAME_BYTES_MAX: usize = 63;

fn read(mut postgres: Fields<'_>, context: &UpstreamContext<'_>) -> Option<Spec> {
    if postgres.is_section {
        context.require(&postgres, "url");
        context.require(&postgres, "query");
    }
    let has_tls = postgres.has("tls");
    let server = postgres.parsed("url", |url| Server::parse(url, has_tls));
    let password = password(&mut postgres, context);
    let mut tls = tls::files(&mut postgres.section("tls", &tls::UPSTREAM));
    let listen_server = postgres.parsed("listen_url", |url| Server::parse(url, has_tls));
    for server in server.iter().chain(&listen_server) {
        tls.files.extend_from_slice(server.value.files());
    }
    let query = postgres.parsed("query", Statement::parse);
    let version_query = postgres.parsed("version_query", Statement::parse);
    let shapes = [
        ("rows", Shape::Rows),
        ("row", Shape::Row),
        ("value", Shape::Value),
    ];
    let result = postgres.choice("result", &shapes);
    let result_tags = result_tags(&mut postgres);
    let has_channel = postgres.has("listen") || postgres.has("listen_tags");
    if let Some(url) = listen_server.as_ref().filter(|_| !has_channel) {
        let reason = "has no effect without a channel: set `listen` or `listen_tags`";
        postgres.report(&url.place, "listen_url", reason);
    }
    let listen = postgres.parsed("listen", |name| identifier("channel", name));
    let listen_tags = postgres.parsed("listen_tags", |name| identifier("channel", name));
    if let (Some(keys), Some(tags)) = (&listen, &listen_tags)
        && keys.value == tags.value
    {
        let reason = format!("must differ from `listen`, but both are `{}`", tags.value);
        postgres.report(&tags.place, "listen_tags", &reason);
    }
    let query = query?;
    let statements = [Some(&query), version_query.as_ref()];
    let params = params(&mut postgres, statements.into_iter().flatten(), context)?;
    Some(Spec::Postgres(Box::new(PostgresSpec {
        server: server?.value,
        password,
        tls,
        query: query.value,
        params,
        result: result.unwrap_or(Shape::Rows),
        result_tags,
        version_query: version_query.map(|set| set.value),
        listen: listen.map(|set| set.value),
        listen_tags: listen_tags.map(|set| set.value),
        listen_server: listen_server.map(|set| set.value),
        bounds: context.bounds,
    })))
}

fn identifier(kind: &str, name: &str) -> Result<String, String> {
    match name.len() {
        1..=NAME_BYTES_MAX if !name.contains('\0') => Ok(name.to_owned()),
        _ => Err(format!(
            "a {kind} name must be 1 to {NAME_BYTES_MAX} bytes long"
        )),
    }
}

/// Reads `tags_column` and `overflow_tags`.
fn result_tags(postgres: &mut Fields<'_>) -> Option<ResultTags> {
    let has_column = postgres.has("tags_column");
    let column = postgres.parsed("tags_column", |name| identifier("column", name));
    let mut overflow = Vec::new();
    for Located { value, place } in postgres.texts("overflow_tags") {
        if !has_column {
            let reason = "has no effect without `tags_column`";
            postgres.report(&place, "overflow_tags", reason);
            return None;
        }
        // A placeholder would be taken literally, and no notification would match it.
        if !is_tag(&value) || value.contains('{') || overflow.len() == TAGS_MAX {
            let reason = format!(
                "must be at most {TAGS_MAX} tags of 1 to {TAG_BYTES_MAX} bytes, without placeholders"
            );
            postgres.report(&place, "overflow_tags", &reason);
            return None;
        }
        overflow.push(value);
    }
    Some(ResultTags {
        column: column?.value,
        overflow,
    })
}

/// Reads the password, which must come from secrets. Errors never show the text.
fn password(postgres: &mut Fields<'_>, context: &UpstreamContext<'_>) -> Option<TextTemplate> {
    let Located { value, place } = postgres.text("password")?;
    let template = TextTemplate::parse(&value).ok();
    let Some(template) = template.filter(TextTemplate::is_secret) else {
        let reason = "must refer to a secret: write `${secret:name}` and declare it in `secrets`";
        postgres.report(&place, "password", reason);
        return None;
    };
    let named = template.secrets();
    check_secrets(postgres, "password", &place, named, context.secrets);
    Some(template)
}

/// Reads the values of `$1`, `$2` …. By default they are as many captures as the statements use.
fn params<'s>(
    postgres: &mut Fields<'_>,
    statements: impl Iterator<Item = &'s Located<Statement>>,
    context: &UpstreamContext<'_>,
) -> Option<Vec<TextTemplate>> {
    let name = postgres.full("params");
    let (has_params, params_place) = (postgres.has("params"), postgres.value_place("params"));
    let texts = postgres.texts("params");
    let (given, mut params) = (texts.len(), Vec::new());
    for Located { value, place } in texts {
        match TextTemplate::parse(&value) {
            Ok(template) if template.secrets().next().is_some() => {
                let reason =
                    "must not contain a secret, because the database may log query parameters";
                postgres.report(&place, "params", reason);
            }
            Ok(template) => params.push(template),
            Err(reason) => postgres.problems.add(&place, format!("`{name}`: {reason}")),
        }
    }
    let most = statements.max_by_key(|statement| statement.value.parameters())?;
    let (taken, place) = (most.value.parameters(), &most.place);
    if taken > PARAMETERS_MAX {
        let reason = format!("`${taken}`: a query can have at most {PARAMETERS_MAX} parameters");
        postgres.problems.add(place, reason);
        return None;
    }
    check_batch(postgres, place, taken, context);
    if !has_params {
        let capture = |number| TextTemplate::parse(&format!("{{{number}}}")).ok();
        return (1..=taken).map(capture).collect();
    }
    if given != taken {
        let reason = format!("the length of `{name}` is {given}, but the query takes {taken}");
        postgres.problems.add(&params_place, reason);
    }
    Some(params)
}

fn check_batch(postgres: &Fields<'_>, place: &Place, taken: usize, context: &UpstreamContext<'_>) {
    if context.batch.keys > 1 && taken != 1 {
        let reason = format!(
            "upstream `{}` has a `batch_size`, so its query must take only `$1`, an array of the values to look up, as in `WHERE id = ANY($1)`",
            context.upstream
        );
        postgres.problems.add(place, reason);
    }
}
