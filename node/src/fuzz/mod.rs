//! The fuzz entry points of this crate. Those of private parsers are beside the parser.
//!
//! [`holdfast_proto::fuzz`] describes what an entry point does, and `tests/fuzz` runs them.

mod cache_control;
mod glob;
mod proxy;
mod template;
mod token;

pub use self::{
    cache_control::cache_control, glob::glob, proxy::proxy, template::template, token::token,
};
pub use crate::{
    api::http::fuzz::rest,
    config::fuzz::config,
    net::fuzz::{http1, http2},
    redis::{input::fuzz::resp, script::fuzz::lua},
};

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    use super::*;

    #[test]
    fn seeds() {
        replay("cache_control", cache_control);
        replay("glob", glob);
        replay("http1", http1);
        replay("http2", http2);
        replay("lua", lua);
        replay("proxy", proxy);
        replay("resp", resp);
        replay("rest", rest);
        replay("template", template);
        replay("token", token);
    }

    #[test]
    fn config_seeds() {
        // Unoptimized, the YAML parser needs 45 KiB of stack for each level of nesting.
        let thread = std::thread::Builder::new().stack_size(8 << 20);
        let replaying = thread.spawn(|| replay("config", config)).unwrap();
        replaying.join().unwrap();
    }
}
