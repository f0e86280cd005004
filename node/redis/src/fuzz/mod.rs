//! The fuzz entry points of the Redis front end. `tests/fuzz` runs them.

mod glob;

pub use self::glob::glob;
pub use crate::{input::fuzz::resp, script::fuzz::lua};

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        replay("glob", super::glob);
        replay("lua", super::lua);
        replay("resp", super::resp);
    }
}
