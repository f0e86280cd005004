//! The server as a child process of the tests: the same `main` as `holdfastd`, built with the tests
//! so that it is never stale. It also takes the harness's commands.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: holdfast_node::Allocator = holdfast_node::Allocator;

fn main() {
    holdfast_proto::version::set_build(option_env!("HOLDFAST_BUILD"));
    holdfast_node::main_with(holdfast_tests::cluster::serve_control)
}
