//! libpq connection URLs: TLS modes, certificate files and the choice among several hosts.

use std::fs;

use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use holdfast_tests::{certificates::Authority, servers::Postgres};

use super::{Database, text};

const IS_ENCRYPTED: &str = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

/// Returns the result of `query`, or `None` if no connection can be made.
async fn query_by_url(
    database: &Database,
    hosts: &str,
    parameters: &str,
    query: &str,
) -> anyhow::Result<Option<String>> {
    let postgres = format!("query: \"{query}\", result: value");
    let yaml = database
        .users(&postgres, ", connect_timeout: 30s, fetch_timeout: 1min", "")
        .replace(
            &format!("{}/postgres", database.server.address()),
            &format!("{hosts}/postgres?{parameters}"),
        );
    match text(&database.source_by(&Clock::system(), &yaml)?, "").await {
        Err(failed) if failed.class == FailureClass::Connect => Ok(None),
        result => Ok(Some(result?.0)),
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn sslmode_decides_encryption_and_verification() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("databases")?;
    fs::write(directory.path().join("ca"), authority.pem())?;
    fs::write(
        directory.path().join("other"),
        Authority::new("other")?.pem(),
    )?;
    let identity = authority.issue(directory.path(), "server", &["db.test"])?;
    authority.issue(directory.path(), "client", &["holdfast"])?;
    let mut database = Database::on(Postgres::encrypted(&identity).await?, "").await?;
    let check = async |database: &Database, parameters: &str, expected: Option<bool>| {
        let parameters = parameters.replace("DIR", &directory.path().to_string_lossy());
        let address = database.server.address().to_string();
        let found = query_by_url(database, &address, &parameters, IS_ENCRYPTED).await?;
        assert_eq!(found, expected.map(|tls| tls.to_string()), "{parameters}");
        anyhow::Ok(())
    };
    for (parameters, expected) in [
        (
            "sslmode=disable&connect_timeout=30&gssencmode=disable&keepalives_count=2",
            Some(false),
        ),
        ("sslmode=allow", Some(false)),
        ("sslmode=prefer&channel_binding=require", Some(true)),
        ("sslmode=prefer&sslrootcert=DIR/other", None),
        ("sslmode=require", None),
        ("sslmode=require&sslrootcert=DIR/ca", Some(true)),
        ("sslmode=verify-ca", None),
        ("sslmode=verify-ca&sslrootcert=DIR/ca", Some(true)),
        ("sslmode=verify-ca&sslrootcert=DIR/other", None),
        ("sslmode=verify-full&sslrootcert=DIR/ca", None),
        (
            "sslmode=verify-full&sslrootcert=DIR/ca&host=db.test&hostaddr=127.0.0.1",
            Some(true),
        ),
        ("sslrootcert=system", None),
    ] {
        check(&database, parameters, expected).await?;
    }

    let data = database.server.data_dir();
    fs::write(data.join("ca"), authority.pem())?;
    database
        .server
        .execute("ALTER SYSTEM SET ssl_ca_file = 'ca'")
        .await?;
    for (rule, parameters, expected) in [
        ("hostnossl all all all trust", "sslmode=prefer", false),
        (
            "hostssl all all all trust clientcert=verify-ca",
            "sslmode=allow&sslcert=DIR/client.crt&sslkey=DIR/client.key",
            true,
        ),
    ] {
        database.server.kill();
        fs::write(
            data.join("pg_hba.conf"),
            format!("host all postgres all trust\n{rule}\n"),
        )?;
        database.server.resume().await?;
        check(&database, parameters, Some(expected)).await?;
    }
    check(&database, "sslmode=allow", None).await
}

#[tokio::test]
#[ignore = "needs postgres, openssl"]
async fn version_1_certificate_encrypts_but_is_not_verified() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    // Since OpenSSL 3.2, version 1 needs an option that earlier releases lack.
    let script = "openssl genrsa -out key 2048 && (openssl req -x509v1 -key key -subj /CN=db -out cert \
        || openssl req -new -key key -subj /CN=db | openssl x509 -req -signkey key -out cert)";
    let mut shell = std::process::Command::new("sh");
    let made = shell
        .args(["-c", script])
        .current_dir(&directory)
        .output()?;
    assert!(made.status.success(), "{made:?}");
    let [cert, key] = ["cert", "key"].map(|name| directory.path().join(name));
    let verified = format!("sslmode=verify-ca&sslrootcert={}", cert.display());
    let server = Postgres::encrypted(&holdfast_tests::certificates::Identity { cert, key }).await?;
    let database = Database::on(server, "").await?;
    let address = database.server.address().to_string();
    let found = query_by_url(&database, &address, "sslmode=prefer", IS_ENCRYPTED).await?;
    assert_eq!(found.as_deref(), Some("true"));
    let query = query_by_url(&database, &address, &verified, IS_ENCRYPTED);
    let (found, causes) = holdfast_upstream::cause::capture(query).await;
    assert_eq!(found?, None);
    let cause = causes.of(&FailureClass::Connect.into());
    assert!(
        cause.contains("version 1") && !cause.contains("sslrootcert"),
        "{cause}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn target_session_attrs_selects_the_host() -> anyhow::Result<()> {
    let database = Database::with("").await?;
    let mut recovering = Database::with("CHECKPOINT").await?;
    recovering.server.kill();
    fs::write(recovering.server.data_dir().join("standby.signal"), "")?;
    recovering.server.resume().await?;
    let (primary, standby) = (database.server.address(), recovering.server.address());
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let silent = listener.local_addr()?;
    for (hosts, target, expected) in [
        (format!("{standby},{primary}"), "any", Some(standby)),
        (format!("{standby},{primary}"), "read-write", Some(primary)),
        (format!("{standby},{primary}"), "primary", Some(primary)),
        (format!("{primary},{standby}"), "read-only", Some(standby)),
        (format!("{primary},{standby}"), "standby", Some(standby)),
        (
            format!("{primary},{standby}"),
            "prefer-standby",
            Some(standby),
        ),
        (format!("{primary}"), "prefer-standby", Some(primary)),
        (format!("{primary}"), "standby", None),
        (format!("{standby}"), "read-write", None),
        (
            format!("{silent},{primary}"),
            "any&connect_timeout=3",
            Some(primary),
        ),
    ] {
        let parameters = format!("sslmode=prefer&target_session_attrs={target}");
        let port =
            query_by_url(&database, &hosts, &parameters, "SELECT inet_server_port()").await?;
        assert_eq!(
            port,
            expected.map(|host| host.port().to_string()),
            "{target}"
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn silent_host_leaves_time_for_the_next() -> anyhow::Result<()> {
    let database = Database::with("").await?;
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let (silent, server) = (listener.local_addr()?, database.server.address());
    let timeouts = ", connect_timeout: 6s, fetch_timeout: 1min";
    let yaml = database
        .users("query: \"SELECT 7\", result: value", timeouts, "")
        .replace(
            &format!("{server}/postgres"),
            &format!("{silent},{server}/postgres?connect_timeout=6"),
        );
    let source = database.source_by(&Clock::system(), &yaml)?;
    assert_eq!(text(&source, "").await?.0, "7");
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn slow_host_gets_the_whole_connect_timeout() -> anyhow::Result<()> {
    let database = Database::with("").await?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let (slow, server) = (listener.local_addr()?, database.server.address());
    let relay = tokio::spawn(async move {
        let (mut client, _) = listener.accept().await?;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        let mut onward = tokio::net::TcpStream::connect(server).await?;
        tokio::io::copy_bidirectional(&mut client, &mut onward).await
    });
    // An equal share would be one second.
    let hosts = vec![slow.to_string(); 20].join(",");
    let timeouts = ", connect_timeout: 20s, fetch_timeout: 1min";
    let yaml = database
        .users("query: \"SELECT 7\", result: value", timeouts, "")
        .replace(&format!("{server}/postgres"), &format!("{hosts}/postgres"));
    let source = database.source_by(&Clock::system(), &yaml)?;
    assert_eq!(text(&source, "").await?.0, "7");
    relay.abort();
    Ok(())
}
