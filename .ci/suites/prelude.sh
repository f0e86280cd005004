# shellcheck shell=bash
# What a suite sources from the checkout's root: the installation functions, and the optimized build.
source .ci/installers.sh

# The Makefile's WORKSPACE and ALL. With other features, cargo would build the crates again.
workspace=(--locked --workspace --features holdfast-client/cli)
optimized=(--release "${workspace[@]}")

# build_binaries [CARGO_ARGUMENT...]: builds holdfast and holdfastd into `release` in the target directory.
# shellcheck disable=SC2120 # most suites need no other program
build_binaries() {
    .ci/cargo build "${optimized[@]}" --bin holdfast --bin holdfastd "$@"
}

# refuse_arguments "$@"
refuse_arguments() {
    (($# == 0)) || stop "The suite ${0##*/} takes no ARGS, but got '$*'."
}
