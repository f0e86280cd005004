//! The command line as a child process of the tests: the same `main` as `holdfast`.

#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    holdfast_proto::version::set_build(option_env!("HOLDFAST_BUILD"));
    holdfast_client::cli::main()
}
