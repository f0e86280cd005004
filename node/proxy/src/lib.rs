//! The caching HTTP proxy, for clients that only change their base URL.
//!
//! ```text
//! caller ─► serve ─fresh response─► cache
//!             │ miss, write or uncached read
//!             ▼
//!           calls ─► origin
//!             │ claim, fill
//!             ▼
//!      the shard's leader ─► log
//! ```
//! [`serve`] answers callers, and [`calls`] talks to origins. Each has a diagram of its own steps.
//!
//! - The caller's node calls the origin. The leader only coalesces calls and commits their responses, so a change of
//!   leader cuts no response.
//! - A request with credentials of its own neither reads nor fills the shared cache.

pub mod calls;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod serve;
