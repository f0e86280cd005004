//! The decisions of a miss, as pure functions of the request, the entry, the origin's health and the time.
//!
//! | Module | Decides |
//! |--|--|
//! | `plan` | Whether a read reuses the stored response, is refused, or waits for a call, and for how long |
//! | `share` | Whether it joins another reader's call, and may have that call's result |
//! | `route` | Whether a call needs a claim, which endpoint it prefers, and what it keeps of its claim |
//! | `store` | When its readers get the response, and what becomes of a fill that changes have overtaken |

pub(super) mod plan;
pub(super) mod route;
pub(super) mod share;
pub(super) mod store;
