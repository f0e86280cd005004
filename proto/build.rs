//! Compiles the `.proto` files with protox, so that no protoc is needed on the machine.

#![forbid(unsafe_code)]

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "holdfast/v1/cache.proto",
        "holdfast/v1/cluster.proto",
        "holdfast/v1/loader.proto",
        "holdfast/v1/txn.proto",
        "holdfast/v1/upstream.proto",
        "holdfast/peer/v1/record.proto",
        "holdfast/peer/v1/peer.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["."])?;

    // Reflection serves the descriptors as they were compiled.
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    tonic_prost_build::configure()
        .codec_path("crate::codec::Codec")
        // Values and keys are slices of the buffer they arrived in, not copies.
        .bytes(".")
        // Most entries in memory have none.
        .boxed(".holdfast.peer.v1.EntryRecord.validators")
        .boxed(".holdfast.peer.v1.EntryRecord.directives")
        .boxed(".holdfast.peer.v1.Fetched.directives")
        .boxed(".holdfast.peer.v1.Revalidated.directives")
        // Most answers have no failure, and most Gets a reply that is shared: all others are as large.
        .boxed(".holdfast.v1.Answer.last_error")
        .boxed(".holdfast.v1.ExchangeReply.reply.get")
        // Only the result of a read has an entry.
        .boxed(".holdfast.peer.v1.TxnOpResult.entry")
        .compile_fds(descriptors)?;
    Ok(())
}
