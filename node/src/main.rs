//! The `holdfastd` binary. The code is in the library so that test binaries can run it too.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: holdfast_node::Allocator = holdfast_node::Allocator;

fn main() {
    holdfast_node::main()
}
