//! Help, version and shell completion, none of which needs a node.

use std::{path::Path, process::Command};

use anyhow::ensure;
use tracing::info;

use super::{run, typed};

#[tokio::test]
async fn help_names_every_option_and_needs_no_node() -> anyhow::Result<()> {
    const READ: &str = "--consistency --max-staleness --on-behind --session-token";
    const MANY: &str = "[KEY] --key-base64 --tag --prefix --prefix-base64 --all";
    const SET: &str = "--literal --ttl --expires-at --stale-while-revalidate --stale-if-error --tag --content-type --if-absent --if-version";
    const IMPORT: &str = "--prefix --rate --dry-run --if-absent --strict --verbose";
    for (command, names) in [
        (
            "",
            "get set touch del invalidate refresh inspect scan cluster member upstream completion"
                .to_owned(),
        ),
        (
            "get",
            format!(
                "<KEY> --key-base64 --raw --max-age --only-if-cached --no-cache --if-version-not --fetch-on-miss {READ}"
            ),
        ),
        ("set", format!("<KEY> <VALUE> --key-base64 {SET}")),
        (
            "touch",
            "<KEY> --key-base64 --ttl --expires-at --stale-while-revalidate --stale-if-error --if-version".into(),
        ),
        ("incr", "<KEY> --key-base64 --by --ttl".into()),
        ("txn", "[FILE] version_equals on_error".into()),
        ("atomic-get", format!("<KEY>... --key-base64 {READ}")),
        ("del", format!("{MANY} --preview --yes")),
        ("invalidate", format!("{MANY} --preview")),
        ("refresh", format!("{MANY} --wait")),
        ("inspect", format!("<KEY> --key-base64 {READ}")),
        (
            "scan",
            format!("[PREFIX] --prefix-base64 --null --limit --cursor --keys-only --all {READ}"),
        ),
        ("import", "dache cachish redis jsonl".into()),
        (
            "import dache",
            format!("--postgres --table --time-zone {IMPORT}"),
        ),
        ("import cachish", format!("--config --dir {IMPORT}")),
        ("import redis", format!("<URL> --match --database {IMPORT}")),
        ("import jsonl", format!("[FILE] {IMPORT}")),
        ("export jsonl", "[FILE] --prefix --local".into()),
        ("cluster", "status health transfer-leader".into()),
        ("cluster status", String::new()),
        ("cluster health", String::new()),
        ("cluster transfer-leader", "[TO]".into()),
        ("member", "list add promote remove replace".into()),
        ("member list", String::new()),
        ("member add", "<NAME> <ADDRESS>".into()),
        ("member promote", "<NAME>".into()),
        ("member remove", "<NAME> --force --within".into()),
        ("member replace", "<OLD> [NEW] [ADDRESS] --within".into()),
        ("placement", "set status pause resume".into()),
        ("placement set", "--replicas --region-copies --dry-run".into()),
        ("upstream", "list show pause resume preview".into()),
        ("upstream list", String::new()),
        ("upstream show", "<NAME>".into()),
        ("upstream pause", "<NAME>".into()),
        ("upstream resume", "<NAME>".into()),
        ("upstream preview", "<PATTERN>".into()),
        ("completion", "bash zsh fish".into()),
    ] {
        for flag in ["--help", "-h"] {
            let help = typed(&format!("{command} {flag}")).await?;
            ensure!(
                help.code == Some(0) && help.stderr.is_empty(),
                "{command}: {help:?}"
            );
            for name in
                names
                    .split_whitespace()
                    .chain(["--endpoints", "--output", "--timeout", "Usage:"])
            {
                ensure!(
                    help.text().contains(name),
                    "{name} is not in the help of `{command}`: {}",
                    help.text()
                );
            }
        }
    }
    let version = typed("--version").await?.text().to_owned();
    let release = version.trim_end().split('+').next();
    assert_eq!(
        release,
        Some(concat!("holdfast ", env!("CARGO_PKG_VERSION")))
    );
    let unknown = typed("statsu").await?;
    ensure!(
        unknown.code == Some(2) && unknown.stderr.contains("statsu"),
        "{unknown:?}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs zsh, fish"]
async fn completion_scripts_load_in_each_shell() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let script = async |shell: &str| {
        let ran = typed(&format!("completion {shell}")).await?;
        ensure!(ran.code == Some(0) && ran.stderr.is_empty(), "{ran:?}");
        let file = dir.path().join(shell);
        std::fs::write(&file, &ran.stdout)?;
        anyhow::Ok((ran.text(), file))
    };
    info!("--- bash");
    let (_, file) = script("bash").await?;
    accepts("bash", &file).await?;
    for (line, wanted) in [
        ("holdfast clu", "cluster"),
        ("holdfast incr k --b", "--by"),
        ("holdfast cluster hea", "health"),
        ("holdfast set k v --if-v", "--if-version"),
    ] {
        let words = line.replace("holdfast", "");
        let ask = format!(
            "source \"$0\"; COMP_WORDS=(holdfast {words}); COMP_CWORD=$((${{#COMP_WORDS[@]}}-1)); _holdfast holdfast \"${{COMP_WORDS[-1]}}\" \"${{COMP_WORDS[-2]}}\"; echo \"${{COMPREPLY[*]}}\""
        );
        let ran = run(
            Command::new("bash").args(["--norc", "-c", &ask]).arg(&file),
            b"",
        )
        .await?;
        ensure!(
            ran.code == Some(0) && ran.text().trim() == wanted,
            "`{line}` is completed to {ran:?}"
        );
    }
    info!("--- zsh and fish");
    for (shell, says) in [
        ("zsh", "#compdef holdfast"),
        ("fish", "complete -c holdfast"),
    ] {
        let (text, file) = script(shell).await?;
        ensure!(
            text.contains(says) && text.contains("transfer-leader") && text.contains("if-version"),
            "{text}"
        );
        accepts(shell, &file).await?;
    }
    Ok(())
}

/// Reads it, runs nothing.
async fn accepts(shell: &str, script: &Path) -> anyhow::Result<()> {
    let ran = run(Command::new(shell).arg("-n").arg(script), b"").await?;
    ensure!(
        ran.code == Some(0) && ran.stderr.is_empty(),
        "{shell}: {ran:?}"
    );
    Ok(())
}
