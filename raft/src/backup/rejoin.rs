//! Sets a superseded node's data aside, so that it can join the successor as a new member.
//!
//! This happens when the node starts, before it opens any data. A learner does it by itself, and a
//! former voter only on request. The request is an empty file, so that it needs neither the
//! directory's lock nor credentials. Its name includes the epoch, so it cannot apply to a later one.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use holdfast_proto::peer::{ClusterRecord, IdentityRecord};

use super::{FoundError, staging};
use crate::{
    cluster::identity::{IdentityError, lock, random_id, read_identity},
    storage::durable::replace_file,
};

/// Lets the superseded node in `data_dir` set its data aside and join the successor, whose cluster
/// ID is returned. A running node does so within moments, and a stopped one when it starts.
pub fn request_rejoin(data_dir: &Path) -> Result<String, FoundError> {
    let failed = |error| FoundError::io(data_dir, error);
    let Some(identity) = read_identity(data_dir).map_err(failed)? else {
        return Err(FoundError::Refused(format!(
            "no node has its data in {}; pass the node's --config or --data-dir",
            data_dir.display()
        )));
    };
    let Some(successor) = identity.superseded.and_then(|known| known.successor) else {
        return Err(FoundError::Refused(format!(
            "`{}` is not superseded, so nothing was changed. If its cluster was recovered, start it and wait until its /readyz says `superseded`",
            identity.name
        )));
    };
    if let Some(cluster) = &identity.cluster {
        replace_file(&request_file(data_dir, cluster), &[]).map_err(failed)?;
    }
    Ok(successor.cluster_id)
}

/// Returns true if the node is superseded and may set its data aside.
pub(crate) fn is_due(data_dir: Option<&Path>, identity: &IdentityRecord) -> bool {
    let (Some(superseded), Some(cluster)) = (&identity.superseded, &identity.cluster) else {
        return false;
    };
    superseded.rejoins || data_dir.is_some_and(|dir| request_file(dir, cluster).exists())
}

/// Sets the data of node `name` aside if that is due, or completes an interrupted attempt.
pub(crate) fn set_aside_if_due(data_dir: &Path, name: &str) -> Result<(), IdentityError> {
    let failed = |error| IdentityError::Io {
        dir: data_dir.into(),
        error,
    };
    if !data_dir.is_dir() {
        return Ok(());
    }
    let _lock = lock(data_dir)?;
    let identity = match read_identity(data_dir).map_err(failed)? {
        Some(identity) => Some(identity),
        None => staging::replaced_identity(data_dir).map_err(failed)?,
    };
    match identity {
        Some(old) if old.name == name && is_due(Some(data_dir), &old) => {
            set_aside(data_dir, old).map_err(failed)
        }
        _ => Ok(()),
    }
}

fn set_aside(data_dir: &Path, old: IdentityRecord) -> io::Result<()> {
    let empty = IdentityRecord {
        name: old.name,
        incarnation: random_id(),
        superseded: old.superseded,
        ..Default::default()
    };
    staging::begin(data_dir)?;
    let kept = staging::commit(data_dir, &empty)?.unwrap_or_default();
    if let Some(cluster) = &old.cluster {
        // A learner has no request, and one that is left behind has no effect.
        let _ = fs::remove_file(request_file(data_dir, cluster));
    }
    tracing::warn!(
        "the superseded cluster's data is kept in {}; delete it once it is no longer needed",
        data_dir.join(kept).display()
    );
    Ok(())
}

fn request_file(data_dir: &Path, cluster: &ClusterRecord) -> PathBuf {
    data_dir.join(format!("rejoin-{}", cluster.epoch))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{Successor, Superseded};

    use super::*;
    use crate::{
        cluster::identity::{IDENTITY, STAGING_DIR},
        state::record,
    };

    /// Creates the data directory of node `a` in epoch 7.
    fn member(superseded: Option<Superseded>) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let identity = IdentityRecord {
            name: "a".into(),
            incarnation: 1,
            cluster: Some(ClusterRecord {
                epoch: 7,
                ..Default::default()
            }),
            superseded,
            ..Default::default()
        };
        fs::write(dir.path().join(IDENTITY), record::encode(&identity)).unwrap();
        for part in ["log", "state"] {
            fs::create_dir(dir.path().join(part)).unwrap();
            fs::write(dir.path().join(part).join("file"), part).unwrap();
        }
        dir
    }

    fn superseded(rejoins: bool) -> Superseded {
        let successor = Successor {
            cluster_id: "new".into(),
            ..Default::default()
        };
        Superseded {
            successor: Some(successor),
            peers: Vec::new(),
            rejoins,
        }
    }

    fn assert_set_aside(dir: &Path, kept: &str) {
        let identity = read_identity(dir).unwrap().unwrap();
        assert!(identity.cluster.is_none() && identity.superseded.is_some());
        for part in ["log", "state"] {
            assert!(!dir.join(part).exists(), "{part}");
            let file = dir.join(kept).join(part).join("file");
            assert_eq!(fs::read_to_string(file).unwrap(), part);
        }
        let old = read_identity(&dir.join(kept)).unwrap().unwrap();
        assert_eq!(old.incarnation, 1);
    }

    #[test]
    fn a_voter_keeps_its_data_in_place_until_requested() {
        let dir = member(Some(superseded(false)));
        set_aside_if_due(dir.path(), "a").unwrap();
        assert!(dir.path().join("log/file").exists());
        assert_eq!(request_rejoin(dir.path()).unwrap(), "new");
        set_aside_if_due(dir.path(), "a").unwrap();
        assert_set_aside(dir.path(), "epoch-7");
        assert!(!dir.path().join("rejoin-7").exists());
    }

    #[test]
    fn a_member_in_good_standing_cannot_rejoin() {
        let dir = member(None);
        let refused = request_rejoin(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("is not superseded"), "{refused}");
        fs::write(dir.path().join("rejoin-7"), "").unwrap();
        set_aside_if_due(dir.path(), "a").unwrap();
        assert!(dir.path().join("log/file").exists());
    }

    #[test]
    fn an_interrupted_attempt_completes_at_the_next_start() {
        let order = [IDENTITY, "log", "state"];
        for moved in 0..=order.len() {
            let dir = member(Some(superseded(true)));
            let replaced = dir.path().join(STAGING_DIR).join("replaced");
            fs::create_dir_all(&replaced).unwrap();
            for name in &order[..moved] {
                fs::rename(dir.path().join(name), replaced.join(name)).unwrap();
            }
            set_aside_if_due(dir.path(), "a").unwrap();
            assert_set_aside(dir.path(), "epoch-7");
        }
    }

    #[test]
    fn recovery_of_a_rejoining_node_points_to_its_previous_data() {
        use crate::{Clock, Recovery, recover};

        let dir = member(Some(superseded(true)));
        set_aside_if_due(dir.path(), "a").unwrap();
        let progress = |_: u64, _: u64| {};
        let refused = recover(dir.path(), Recovery::CarriedOut, &Clock::system(), progress);
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("`epoch-N`"), "{refused}");
        assert_set_aside(dir.path(), "epoch-7");
    }

    #[test]
    fn data_that_was_set_aside_earlier_is_kept() {
        let dir = member(Some(superseded(true)));
        fs::create_dir_all(dir.path().join("epoch-7/log")).unwrap();
        set_aside_if_due(dir.path(), "a").unwrap();
        assert_set_aside(dir.path(), "epoch-7.2");
    }
}
