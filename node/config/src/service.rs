//! Keeps the systemd service from starting empty beside its data. The unit of release 0.1.0 overrode
//! `node.data_dir`, so a file written for it can name any directory, or none.

use std::path::Path;

use holdfast_raft::stored_node_name;

use crate::{
    Node,
    error::{Place, Problems},
    layers::Environment,
};

/// The unit sets this to its state directory.
const VARIABLE: &str = "HOLDFAST_STATE_DIR";

/// Under the unit, replaces a relative data directory, and rejects a new one while the state
/// directory holds a node's data. A directory from a variable or a flag is left as it is.
pub(crate) fn check_data_dir(
    node: &mut Node,
    place: &Place,
    environment: &Environment,
    problems: &Problems,
) {
    let (Some(Some(state_dir)), Place::Default(_) | Place::Line(..)) =
        (environment.get(VARIABLE), place)
    else {
        return;
    };
    if node.data_dir.is_relative() {
        node.data_dir = state_dir.into();
    } else if stored_node_name(&node.data_dir).is_none()
        && let Some(name) = stored_node_name(Path::new(state_dir))
    {
        let reason = format!(
            "`node.data_dir` is `{}`, which holds no data, but node `{name}` has its data in `{state_dir}`; set `node.data_dir: {state_dir}`, or move that data away",
            node.data_dir.display()
        );
        problems.add(place, reason);
    }
}
