//! The server `holdfastd`. All of it is in the library, so that a test's binary can be it too.

#[global_allocator]
static ALLOCATOR: holdfast_node::Allocator = holdfast_node::Allocator;

fn main() {
    holdfast_node::main()
}
