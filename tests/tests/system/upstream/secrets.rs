//! P8: secrets in request bodies, OAuth 2 exchanges and signatures do not leak.

use anyhow::ensure;
use holdfast_tests::origin::{Answer, Behaviour, Origin, Request};

use crate::{processes, refresh::stale::files_with, stored};

const IN_BODY: &str = "planted-in-a-body";
const OF_CLIENT: &str = "planted-with-an-issuer";
const TOKEN: &str = "planted-by-an-issuer";
const HAWK_KEY: &str = "planted-under-a-signature";
const MARK: &str = "a-value-that-is-stored";

/// Tells everybody what it was sent.
fn telling(status: u16) -> Behaviour {
    Behaviour::by_request(move |Request { headers, body, .. }| {
        let body = String::from_utf8_lossy(body);
        let sent = format!("{headers:?} {body} {OF_CLIENT} {HAWK_KEY}");
        let text = sent.replace(['\r', '\n'], " ");
        Answer::new(status, "text/plain", sent).header("x-sent", text)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p8_no_secret_of_a_body_an_issuer_or_a_signature_is_in_an_answer_log_metric_or_file()
-> anyhow::Result<()> {
    let (origin, issuer) = (Origin::start().await?, Origin::start().await?);
    let secrets = tempfile::tempdir()?;
    let mut declared = Vec::new();
    for (name, secret) in [("pin", IN_BODY), ("client", OF_CLIENT), ("hawk", HAWK_KEY)] {
        let file = secrets.path().join(name);
        std::fs::write(&file, secret)?;
        declared.push(format!("{name}: {{file: \"{}\"}}", file.display()));
    }
    let url = origin.url("/{1}");
    let extra = format!(
        r#"secrets: {{{}}}
upstreams:
  posts:
    http:
      url: "{url}"
      method: POST
      headers: {{content-type: application/json}}
      body: '{{"pin": "${{secret:pin}}", "id": "{{1}}"}}'
  tokens: {{http: {{url: "{url}", auth: {{oauth2: {{token_url: "{}", client_id: me, client_secret: "${{secret:client}}"}}}}}}}}
  signed: {{http: {{url: "{url}", auth: {{hawk: {{id: me, key: "${{secret:hawk}}"}}}}}}}}
policies:
  - {{match: "posts/*", upstream: posts}}
  - {{match: "tokens/*", upstream: tokens}}
  - {{match: "signed/*", upstream: signed}}
"#,
        declared.join(", "),
        issuer.url("/token"),
    );
    let mut cluster = processes().nodes(1, 1).extra(extra).configure()?;
    let talkative = "RUST_LOG=trace,openraft=info,h2=info,rustls=info";
    cluster.start_with(0, &["env", talkative]).await?;
    cluster.ready(0).await?;
    cluster.leader().await?;

    let mut shown = Vec::new();
    let ask = async |key: &str, code: i32, shown: &mut Vec<Vec<u8>>| -> anyhow::Result<()> {
        let asked = cluster.holdfast(0, &["get", key, "-o", "json"])?;
        let stderr = String::from_utf8_lossy(&asked.stderr).into_owned();
        ensure!(asked.status.code() == Some(code), "{key}: {stderr}");
        let inspected = cluster.holdfast(0, &["inspect", key, "-o", "json"])?;
        shown.extend([asked.stdout, asked.stderr, inspected.stdout]);
        Ok(())
    };
    // The issuer fails first, so that nobody has a token yet.
    issuer.respond(telling(400));
    ask("tokens/early", 4, &mut shown).await?;
    let granted = format!("{{\"access_token\": \"{TOKEN}\", \"expires_in\": 3600}}");
    issuer.respond(Behaviour::json(granted));
    origin.respond(Behaviour::text(MARK));
    for kind in ["posts", "tokens", "signed"] {
        let key = format!("{kind}/good");
        cluster
            .until("it has a value", async || {
                cluster.client(0).get(&key).await.is_ok()
            })
            .await?;
        stored(&cluster.client(0), &key).await?;
    }
    origin.respond(telling(500));
    for kind in ["posts", "tokens", "signed"] {
        ask(&format!("{kind}/bad"), 4, &mut shown).await?;
    }
    let requests = origin.requests();
    let were_sent = |what: &str| {
        requests
            .iter()
            .any(|sent| format!("{sent:?}").contains(what))
    };
    ensure!(were_sent(IN_BODY) && were_sent(TOKEN) && were_sent("Hawk id="));
    let posted = requests.iter().any(|sent| sent.method == "POST");
    ensure!(posted && issuer.calls() >= 2);

    shown.push(
        cluster
            .holdfast(0, &["upstream", "list", "-o", "json"])?
            .stdout,
    );
    shown.push(cluster.admin(0, "/metrics").await?.1.into());
    cluster.stop_node(0).await?;
    shown.push(cluster.log_of(0).into());
    ensure!(
        cluster.log_of(0).contains("TRACE"),
        "nothing of detail is logged"
    );
    let shown = shown.concat();
    let shown = String::from_utf8_lossy(&shown);
    let mut found = Vec::new();
    for secret in [IN_BODY, OF_CLIENT, TOKEN, HAWK_KEY] {
        ensure!(!shown.contains(secret), "`{secret}` is shown");
        files_with(cluster.dir(), secret, &mut found)?;
    }
    ensure!(found.is_empty(), "a secret is in {found:?}");
    Ok(())
}
