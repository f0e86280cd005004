//! Finds the client of a token, in a time that does not depend on the number of clients.
//!
//! Timing reveals nothing about a configured token. A caller chooses the token but not its SHA-256, the
//! map hashes that again with a secret key, and keys are compared in constant time.

use std::{
    collections::HashMap,
    fmt,
    hash::{Hash, Hasher},
};

use subtle::ConstantTimeEq as _;

use super::{Client, TokenHash};

/// The position of each token's client.
#[derive(Clone, PartialEq)]
pub(super) struct TokenIndex(HashMap<SecretHash, usize>);

#[derive(Clone, Eq)]
struct SecretHash(TokenHash);

impl TokenIndex {
    pub(super) fn of(clients: &[Client]) -> Self {
        let mut positions = HashMap::new();
        for (position, client) in clients.iter().enumerate() {
            positions.extend(client.tokens.iter().map(|it| (SecretHash(*it), position)));
        }
        Self(positions)
    }

    pub(super) fn position(&self, token: TokenHash) -> Option<usize> {
        self.0.get(&SecretHash(token)).copied()
    }
}

/// Omits the token hashes.
impl fmt::Debug for TokenIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenIndex").finish_non_exhaustive()
    }
}

impl PartialEq for SecretHash {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Hash for SecretHash {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(&self.0);
    }
}
