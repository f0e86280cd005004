//! A cursor over the due index, in order of time and key. It returns each row once, however many
//! rows share a timestamp.

use std::io;

use holdfast_proto::{Key, timeline::Millis};
use holdfast_raft::Replica;

/// The position of the next unread row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DueCursor {
    from: Millis,
    /// The last key read at time `from`.
    after: Option<Key>,
}

impl DueCursor {
    pub(crate) fn at(from: Millis) -> Self {
        Self { from, after: None }
    }

    pub(crate) fn behind_ms(&self, now: Millis) -> Millis {
        now.saturating_sub(self.from)
    }

    pub(crate) fn is_before(&self, instant: Millis) -> bool {
        self.from < instant
    }

    pub(crate) async fn rows(
        &self,
        replica: &Replica,
        until: Millis,
        limit: usize,
    ) -> io::Result<Vec<(Millis, Key)>> {
        replica
            .due_for_refresh(self.from, self.after.clone(), until, limit)
            .await
    }

    /// Moves past `found`, the result of `rows` with the same bounds. Returns whether more rows may remain.
    pub(crate) fn advance(
        &mut self,
        until: Millis,
        limit: usize,
        found: Vec<(Millis, Key)>,
    ) -> bool {
        if found.len() < limit {
            *self = Self::at(until.saturating_add(1));
            return false;
        }
        if let Some((from, key)) = found.into_iter().last() {
            let after = Some(key);
            *self = Self { from, after };
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const LIMIT: usize = 1_000;

    /// Reads an index as the scan does and counts how often each key is seen.
    fn walk(
        cursor: &mut DueCursor,
        index: &[(Millis, Key)],
        until: Millis,
        seen: &mut BTreeMap<Key, usize>,
    ) {
        for _ in 0..10_000 {
            let is_ahead = |(at, key): &&(Millis, Key)| {
                let is_after = cursor.after.as_ref().is_none_or(|after| key > after);
                *at <= until && (*at > cursor.from || *at == cursor.from && is_after)
            };
            let found: Vec<_> = index.iter().filter(is_ahead).take(LIMIT).cloned().collect();
            for (_, key) in &found {
                *seen.entry(key.clone()).or_default() += 1;
            }
            if !cursor.advance(until, LIMIT, found) {
                return;
            }
        }
        panic!("the cursor does not come to an end");
    }

    fn key(n: u64) -> Key {
        Key::new(format!("k{n:06}")).unwrap()
    }

    #[test]
    fn cursor_visits_every_row_once() {
        let index: Vec<_> = (0..10_000).map(|n| (n, key(n))).collect();
        let (mut cursor, mut seen) = (DueCursor::at(0), BTreeMap::new());
        for until in (999..10_000).step_by(500) {
            walk(&mut cursor, &index, until, &mut seen);
            assert_eq!(cursor, DueCursor::at(until + 1));
        }
        assert_eq!(seen.len(), 10_000);
        assert!(seen.values().all(|&looks| looks == 1));
    }

    #[test]
    fn cursor_pages_through_rows_of_one_instant() {
        let index: Vec<_> = (0..300_000)
            .map(|n| (7, key(n)))
            .chain([(8, key(300_000))])
            .collect();
        let (mut cursor, mut seen) = (DueCursor::at(0), BTreeMap::new());
        walk(&mut cursor, &index[..5_000], 7, &mut seen);
        assert_eq!((seen.len(), cursor), (5_000, DueCursor::at(8)));
        let mut cursor = DueCursor::at(7);
        let found = index[..LIMIT].to_vec();
        assert!(cursor.advance(10, LIMIT, found));
        assert_eq!(
            (cursor.from, cursor.after),
            (7, Some(key(LIMIT as u64 - 1)))
        );
    }
}
