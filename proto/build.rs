//! Compiles the `.proto` files with protox, so that the build needs no `protoc`.

#![forbid(unsafe_code)]

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "holdfast/v1/cache.proto",
        "holdfast/v1/cluster.proto",
        "holdfast/v1/loader.proto",
        "holdfast/v1/txn.proto",
        "holdfast/v1/upstream.proto",
        "holdfast/peer/v1/fanout.proto",
        "holdfast/peer/v1/record.proto",
        "holdfast/peer/v1/peer.proto",
        "holdfast/peer/v1/keys.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["."])?;

    // Embedded in the crate, for gRPC reflection and the JSON mapping.
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    tonic_prost_build::configure()
        .codec_path("crate::codec::Codec")
        // Decode keys and values as slices of the receive buffer, without copying.
        .bytes(".")
        // Boxed because most entries in memory have neither validators nor directives.
        .boxed(".holdfast.peer.v1.EntryRecord.validators")
        .boxed(".holdfast.peer.v1.EntryRecord.directives")
        .boxed(".holdfast.peer.v1.Fetched.directives")
        .boxed(".holdfast.peer.v1.Revalidated.directives")
        // Boxed because only a proxy's responses are patched.
        .boxed(".holdfast.peer.v1.EntryRecord.patch")
        .boxed(".holdfast.peer.v1.Revalidated.patch")
        // Boxed to keep the common case small: most answers have no error, and most Gets use the
        // `answer` variant.
        .boxed(".holdfast.v1.Answer.last_error")
        .boxed(".holdfast.v1.ExchangeReply.reply.get")
        // Boxed because only the result of a read has an entry.
        .boxed(".holdfast.peer.v1.TxnOpResult.entry")
        .compile_fds(descriptors)?;
    Ok(())
}
