//! The fuzz entry points of the HTTP front end. `tests/fuzz` runs them.

mod cache_control;
mod exchange;

pub use self::{cache_control::cache_control, exchange::exchange};
pub use crate::http::fuzz::rest;

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        replay("cache_control", super::cache_control);
        replay("exchange", super::exchange);
        replay("rest", super::rest);
    }
}
