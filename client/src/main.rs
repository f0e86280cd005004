//! The `holdfast` CLI. It is implemented in the library, so that other binaries can embed it.

#![forbid(unsafe_code)]

/// As in the server, mimalloc cuts the cost of freeing memory on another thread by a third.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    holdfast_proto::version::set_build(option_env!("HOLDFAST_BUILD"));
    holdfast_client::cli::main()
}
