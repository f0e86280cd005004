//! Poisons a store after a failed write. After a failed sync the disk's contents are unknown and a
//! retry may falsely succeed, so every later call fails with the first error. Only a restart, which
//! rereads the disk, clears it.

use std::{io, sync::OnceLock};

/// Empty until the first failed write.
#[derive(Debug, Default)]
pub(super) struct Poison {
    reason: OnceLock<String>,
}

impl Poison {
    pub(super) fn check(&self) -> io::Result<()> {
        match self.reason.get() {
            None => Ok(()),
            Some(reason) => Err(io::Error::other(format!(
                "the store stopped after a failed write: {reason}"
            ))),
        }
    }

    /// Returns a write's result unchanged, poisoning the store if it is an error.
    pub(super) fn watch<T>(&self, written: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &written {
            self.reason.get_or_init(|| error.to_string());
        }
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_poisons_permanently() {
        let poison = Poison::default();
        assert!(poison.watch(Ok(1)).is_ok());
        assert!(poison.check().is_ok());

        assert!(
            poison
                .watch::<()>(Err(io::Error::other("disk on fire")))
                .is_err()
        );
        assert!(
            poison
                .watch::<()>(Err(io::Error::other("disk is ash")))
                .is_err()
        );

        let message = poison.check().expect_err("poisoned").to_string();
        assert!(message.contains("disk on fire"), "{message}");
        assert!(poison.watch(Ok(1)).is_ok());
        assert!(poison.check().is_err());
    }
}
