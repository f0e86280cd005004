//! Indexes globs by literal prefix, to find the first that matches a key without trying all of
//! them.

use std::collections::BTreeMap;

use crate::glob::Glob;

/// Prefixes grouped by length, shortest first.
#[derive(Debug)]
pub(crate) struct PrefixIndex(Vec<PrefixGroup>);

#[derive(Debug)]
struct PrefixGroup {
    length: usize,
    /// Sorted prefixes, each with the positions of the patterns that start with it.
    places: Vec<(Vec<u8>, Vec<usize>)>,
}

impl PrefixIndex {
    pub(crate) fn of<'g>(patterns: impl Iterator<Item = &'g Glob>) -> Self {
        let mut by_length: BTreeMap<usize, BTreeMap<Vec<u8>, Vec<usize>>> = BTreeMap::new();
        for (place, pattern) in patterns.enumerate() {
            let prefix = pattern.literal_prefix();
            let group = by_length.entry(prefix.len()).or_default();
            group.entry(prefix).or_default().push(place);
        }
        let groups = by_length.into_iter().map(|(length, places)| PrefixGroup {
            length,
            places: places.into_iter().collect(),
        });
        Self(groups.collect())
    }

    /// Returns the first position that `matches`. Only patterns whose prefix fits the key are tried.
    pub(crate) fn first(&self, key: &[u8], matches: impl Fn(usize) -> bool) -> Option<usize> {
        let mut first = None;
        for PrefixGroup { length, places } in &self.0 {
            let Some(prefix) = key.get(..*length) else {
                break;
            };
            let known = places.binary_search_by(|(known, _)| known.as_slice().cmp(prefix));
            let Ok(at) = known else { continue };
            let (_, places) = &places[at];
            let before = |place: &usize| first.is_none_or(|first| *place < first);
            let earlier = places.iter().copied().take_while(before);
            first = earlier.into_iter().find(|&place| matches(place)).or(first);
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_agrees_with_linear_search() {
        let patterns = [
            "user/*/profile",
            "a*",
            "user/?",
            "user/*",
            "*.json",
            "ab",
            "*",
        ];
        let patterns = patterns.map(|pattern| Glob::parse(pattern).unwrap());
        let prefix_index = PrefixIndex::of(patterns.iter());
        for key in [
            "user/7/profile",
            "user/7",
            "user/77",
            "user",
            "u.json",
            "ab",
            "b",
            "",
        ] {
            let matches = |place: usize| patterns[place].matches(key.as_bytes());
            let wanted = (0..patterns.len()).find(|&place| matches(place));
            let found = prefix_index.first(key.as_bytes(), matches);
            assert_eq!(found, wanted, "{key}");
        }
    }

    #[test]
    fn other_prefixes_are_not_examined() {
        let patterns: Vec<Glob> = (0..1_000)
            .map(|n| Glob::parse(&format!("k{n}/*")).unwrap())
            .collect();
        let prefix_index = PrefixIndex::of(patterns.iter());
        let looks = std::cell::Cell::new(0);
        let found = prefix_index.first(b"k500/7", |place| {
            looks.set(looks.get() + 1);
            patterns[place].matches(b"k500/7")
        });
        assert_eq!((found, looks.get()), (Some(500), 1));
    }
}
