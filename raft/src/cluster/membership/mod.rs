//! Maintains the cluster's membership. The roster in shard 0 is the desired state, and each shard's
//! leader changes its Raft group towards it, one step at a time. An operator's command is thus
//! one write to shard 0 and a wait: it can be repeated, and the next leader resumes it.
//!
//! ```text
//! change      an operator's request, on any node ─► a command in shard 0
//! driver      every leader ─► its Raft group follows the roster, or the map if the shard is placed
//! step        the driver's next step, as a pure function: only a member with the shard becomes a voter
//! promotions  shard 0's leader ─► caught-up learners replace missing or dead voters
//! contact     the `Hello` handshake: verifies members and tracks their addresses
//! status      the cluster status, from local state and the members' reports
//! rules       safety checks of the roster's changes, as pure functions
//! ```

mod change;
mod contact;
mod driver;
mod group;
mod promotions;
mod rules;
mod status;
mod step;

use holdfast_proto::peer::Member;

pub(crate) use self::{
    change::{Admission, ChangeCoordinator, MemberChange},
    contact::HelloExchange,
    driver::drive_all,
    promotions::AutoPromoter,
    status::{members, status},
};
use super::local::LocalNode;
use crate::replica::Replica;

/// Returns the roster's members or, until a roster is applied, the peers that this node knows.
fn members_of(local: &LocalNode, first: &Replica) -> Vec<Member> {
    let roster = first.state().roster();
    if !roster.members.is_empty() {
        return roster.members.clone();
    }
    local
        .peers()
        .map(|peers| peers.members())
        .unwrap_or_default()
}
