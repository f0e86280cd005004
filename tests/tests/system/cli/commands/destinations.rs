//! Commands that write to a path write through pipes, links and open descriptors.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use anyhow::ensure;
use holdfast_tests::cluster::Cluster;

use super::{nobody, run};
use crate::{PROGRAMS, in_process};

/// Each command, with a shell command that accepts only its complete output in the file `got`.
const COMMANDS: [(&str, &str); 3] = [
    ("snapshot save", "holdfast snapshot status got"),
    ("export jsonl", "holdfast export jsonl | cmp - got"),
    ("debug bundle", "gzip -t < got"),
];

/// Runs a script in `dir`, and fails if any of its commands does.
async fn bash(endpoint: &str, dir: &Path, script: &str) -> anyhow::Result<()> {
    let script = format!("holdfast() {{ \"$0\" -e {endpoint} \"$@\"; }}; {script}");
    let mut bash = Command::new("bash");
    bash.args(["-exo", "pipefail", "-c", &script, PROGRAMS.holdfast]);
    let ran = run(bash.current_dir(dir), b"").await?;
    ensure!(ran.code == Some(0), "{}", ran.stderr);
    Ok(())
}

/// Starts a node with more incompressible data than a pipe buffers.
async fn node() -> anyhow::Result<(Cluster, String)> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let value: Vec<u8> = rand::random_iter().take(300_000).collect();
    cluster.client(0).set("key", value).await?;
    let endpoint = cluster.addresses(0).client.to_string();
    Ok((cluster, endpoint))
}

/// Runs each script with each command as `write`, and verifies what arrived in `got`.
async fn every_command(scripts: &[&str]) -> anyhow::Result<()> {
    let (cluster, endpoint) = node().await?;
    for (command, verify) in COMMANDS {
        for script in scripts {
            let script = format!("write() {{ holdfast {command} \"$1\"; }}; {script}; {verify}");
            bash(&endpoint, tempfile::tempdir()?.path(), &script).await?;
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipes_are_written_through() -> anyhow::Result<()> {
    // Descriptor 3 ends the reader even if the command never opens the pipe.
    let reader = "mkfifo pipe; cat pipe > got & exec 3> pipe";
    every_command(&[
        &format!("{reader}; write pipe; exec 3>&-; wait; test -p pipe"),
        &format!("{reader}; ln -s pipe link; write link; exec 3>&-; wait; test -L link -a -p pipe"),
    ])
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn symbolic_links_are_written_through() -> anyhow::Result<()> {
    every_command(&[
        "seq 200000 > got; ln -s got link; write link; test -L link",
        "mkdir d; ln -s ../got d/dangling; ln -s d/dangling link; write link; test -L link -a -L d/dangling",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_descriptors_receive_only_the_data() -> anyhow::Result<()> {
    every_command(&[
        "write /dev/fd/3 3>&1 > summary | cat > got; test -s summary",
        "touch file; ln file got; write /dev/fd/3 3> file",
        "ln -s /dev/fd/1 stdout; write stdout | cat > got",
    ])
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_that_leaves_early_fails_the_backup() -> anyhow::Result<()> {
    let (cluster, endpoint) = node().await?;
    for command in ["snapshot save", "export jsonl"] {
        let script = format!(
            "holdfast {command} >(head -c 1 > got) 2> error && exit 1; grep -i 'broken pipe' error"
        );
        bash(&endpoint, tempfile::tempdir()?.path(), &script).await?;
    }
    cluster.stop().await
}

#[tokio::test]
async fn a_failed_backup_keeps_the_previous_one_behind_a_link() -> anyhow::Result<()> {
    let (_held, address) = nobody()?;
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("backup"), "previous")?;
    symlink("backup", dir.path().join("link"))?;
    for command in ["snapshot save", "export jsonl"] {
        let script = format!("holdfast {command} link && exit 1; test $? = 4");
        bash(&address.to_string(), dir.path(), &script).await?;
        assert_eq!(fs::read(dir.path().join("backup"))?, b"previous");
        assert_eq!(fs::read_dir(dir.path())?.count(), 2);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_abandoned_temporary_file_is_replaced() -> anyhow::Result<()> {
    let (cluster, endpoint) = node().await?;
    let dir = tempfile::tempdir()?;
    let linked = "echo kept > other; ln -s other a.part; holdfast export jsonl a && exit 1; grep -x kept other";
    bash(&endpoint, dir.path(), linked).await?;

    let in_use = fs::File::create(dir.path().join("b.part"))?;
    in_use.lock()?;
    let refused = "holdfast export jsonl b 2> error && exit 1; grep 'another command' error";
    bash(&endpoint, dir.path(), refused).await?;
    in_use.unlock()?;
    let replaced = "holdfast export jsonl b; test -s b -a ! -e b.part";
    bash(&endpoint, dir.path(), replaced).await?;
    cluster.stop().await
}
