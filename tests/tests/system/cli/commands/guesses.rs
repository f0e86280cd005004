//! Tests hints for other tools' commands, bulk deletes, and the parsing of units, dates and paths.

use std::process::Command;

use anyhow::ensure;

use super::{User, holdfast, nobody, run, typed};
use crate::{PROGRAMS, in_process};

#[tokio::test]
async fn guessed_command_points_to_the_right_one() -> anyhow::Result<()> {
    let (_held, address) = nobody()?;
    for (guess, hint) in [
        ("put k v", "holdfast set"),
        ("rm k", "holdfast del"),
        ("decr k", "holdfast incr"),
        ("incr k 5", "--by N"),
        ("multi", "holdfast txn"),
        ("keys *", "holdfast scan"),
        ("ls", "holdfast scan"),
        ("list", "holdfast scan"),
        ("ttl k", "holdfast inspect"),
        ("exists k", "holdfast inspect"),
        ("expire k 60", "holdfast touch"),
        ("ping", "holdfast cluster health"),
        ("health", "holdfast cluster health"),
        ("status", "holdfast cluster status"),
        ("endpoint status", "holdfast cluster status"),
        ("version", "holdfast --version"),
        ("move-leader b", "holdfast cluster transfer-leader"),
        ("snapshot restore file", "holdfastd restore"),
        ("get --prefix user/", "holdfast scan"),
        ("get a b", "holdfast scan"),
        ("scan --prefix user/", "holdfast scan PREFIX"),
        ("FLUSHDB", "holdfast del --all"),
    ] {
        for format in ["table", "json"] {
            let ran = typed(&format!("-e {address} -o {format} {guess}")).await?;
            ensure!(
                ran.code == Some(2) && ran.stderr.contains(hint) && !ran.stderr.contains("similar"),
                "{guess}: {ran:?}"
            );
        }
    }
    let nested = typed(&format!("-e {address} lease list")).await?;
    ensure!(!nested.stderr.contains("holdfast scan"), "{nested:?}");
    Ok(())
}

#[tokio::test]
async fn token_value_is_never_echoed() -> anyhow::Result<()> {
    let (_held, address) = nobody()?;
    for line in [
        "get k --token s3cret",
        "get k --token --s3cret",
        "inspect k --session-token=s3cret",
        "scan --session-token s3cret -o json",
        "set k v --token=s3cret",
        "--token s3cret get k",
    ] {
        let ran = typed(&format!("-e {address} {line}")).await?;
        ensure!(
            ran.code == Some(2)
                && ran.stderr.contains("--token-file")
                && !ran.stderr.contains("s3cret"),
            "{line}: {ran:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_changes_report_their_scope() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let user = User::of(&cluster, 0);
    for (line, printed) in [
        (
            "del --prefix user/",
            "deleted  all keys with prefix user/\n",
        ),
        ("del --tag t", "deleted  all keys with tag t\n"),
        ("del --all", "deleted  all keys\n"),
        ("del --all -o raw", "deleted\n"),
    ] {
        user.done("set user/1 v --tag t").await?;
        assert_eq!(user.done("del --all --dry-run -o raw").await?.text(), "1\n");
        assert_eq!(user.done(line).await?.text(), printed);
        assert_eq!(user.types("get user/1").await?.code, Some(3), "{line}");
    }
    let invalidated = user.done("invalidate --tag t").await?;
    assert_eq!(invalidated.text(), "invalidated  all keys with tag t\n");
    for line in ["scan user/*", "del --prefix user/*"] {
        let ran = user.types(line).await?;
        ensure!(
            ran.code == Some(0) && ran.stderr.contains("not a pattern"),
            "{line}: {ran:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs script"]
async fn delete_all_does_not_prompt_at_a_terminal() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let user = User::of(&cluster, 0);
    for flags in ["", "-o json", "--yes", "-y"] {
        user.done("set k v").await?;
        // script(1) runs the command on a pseudo-terminal. A prompt would read "n" and delete nothing.
        let mut script = Command::new("script");
        script
            .arg("-qec")
            .arg(format!("exec \"$PROGRAM\" del --all {flags}"))
            .arg(cluster.dir().join("typescript"))
            .env("SHELL", "/bin/sh")
            .env("PROGRAM", PROGRAMS.holdfast)
            .env("HOLDFAST_ENDPOINTS", &user.endpoint);
        let ran = run(&mut script, b"n\n").await?;
        assert_eq!(ran.code, Some(0), "{flags}: {ran:?}");
        assert_eq!(user.types("get k").await?.code, Some(3), "{flags}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn units_dates_and_paths_are_read_as_typed() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let user = User::of(&cluster, 0);
    let months = user.types("set k v --ttl 10M").await?;
    ensure!(
        months.code == Some(2) && months.stderr.contains("ambiguous"),
        "{months:?}"
    );

    let home = tempfile::tempdir()?;
    let at_home = async |line: &str| {
        let mut command = holdfast(["-e", &user.endpoint]);
        command.env("HOME", home.path()).args(line.split(' '));
        run(&mut command, b"").await
    };
    let entry = r#"{"key":"k","value":"v","expires_at":"2090-01-31 14:00:00+02"}"#;
    std::fs::write(home.path().join("in"), format!("\u{feff}{entry}\n"))?;
    let imported = at_home("import jsonl ~/in").await?;
    ensure!(
        imported.text().ends_with("verified 1 imported key\n"),
        "{imported:?}"
    );
    assert_eq!(at_home("export jsonl ~/out").await?.code, Some(0));
    let exported = std::fs::read_to_string(home.path().join("out"))?;
    ensure!(exported.contains("2090-01-31T12:00:00.000Z"), "{exported}");

    let lines = "\u{feff}{\"key\":\"a\",\"value\":\"1\"}\r{\"key\":\"ä\",\"value\":\"€\"}\r\n";
    let utf16 = Vec::from_iter(lines.encode_utf16().flat_map(u16::to_le_bytes));
    std::fs::write(home.path().join("utf16"), utf16)?;
    let imported = at_home("import jsonl ~/utf16").await?;
    ensure!(imported.code == Some(0), "{imported:?}");
    assert_eq!(at_home("get ä --raw").await?.text(), "€");

    std::fs::write(home.path().join("token"), b"\xff\xfea\0b\0")?;
    assert_eq!(at_home("get k --token-file=~/token").await?.code, Some(0));
    for (option, bytes, cause) in [
        ("--token-file", &b" \n"[..], "is empty"),
        ("--token-file", b"a\xff", "not UTF-8"),
        ("--ca", b"\x30\x82\x01", "expected PEM"),
    ] {
        std::fs::write(home.path().join("bad"), bytes)?;
        let ran = at_home(&format!("get k {option}=~/bad")).await?;
        ensure!(
            ran.code == Some(2) && ran.stderr.contains(cause),
            "{option}: {ran:?}"
        );
    }
    cluster.stop().await
}
