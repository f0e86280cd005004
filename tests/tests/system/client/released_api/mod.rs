//! Programs written against released versions of the client library still compile and run. Each
//! module uses only its release's API: if one stops compiling, fix the library, not the module.

mod release_969df4d;
mod release_d655ef6;

use crate::in_process;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_of_release_969df4d_works() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    release_969df4d::run(&cluster.addresses(0).client.to_string()).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_of_release_d655ef6_works() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    release_d655ef6::run(&cluster.addresses(0).client.to_string()).await?;
    cluster.stop().await
}
