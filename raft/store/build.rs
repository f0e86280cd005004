//! Links RocksDB from a cache that every profile and checkout shares, in place of the build of
//! `librocksdb-sys`, which `.cargo/config.toml` turns off.

#![forbid(unsafe_code)]

#[cfg(feature = "rocksdb")]
mod native;

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=native");
    #[cfg(feature = "rocksdb")]
    native::link()?;
    Ok(())
}
