//! The `holdfastd` binary. The code is in the library so that test binaries can run it too.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: holdfast_node::Allocator = holdfast_node::Allocator;

fn main() {
    holdfast_proto::version::set_build(option_env!("HOLDFAST_BUILD"));
    holdfast_node::main()
}
