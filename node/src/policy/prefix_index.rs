//! Many patterns in an order, of which the first that matches a key is wanted: found by what all that a
//! pattern matches begins with, so that a thousand cost hardly more than one.

use crate::policy::glob::Glob;

/// By the length of the beginning, shortest first.
#[derive(Debug)]
pub(crate) struct Beginnings(Vec<OfLength>);

#[derive(Debug)]
struct OfLength {
    length: usize,
    /// Sorted, with the places of the patterns that begin so.
    places: Vec<(Vec<u8>, Vec<usize>)>,
}

impl Beginnings {
    pub(crate) fn of<'g>(patterns: impl Iterator<Item = &'g Glob>) -> Self {
        let mut all: Vec<OfLength> = Vec::new();
        for (place, pattern) in patterns.enumerate() {
            let beginning = pattern.literal_prefix();
            let length = beginning.len();
            let at = all.partition_point(|of| of.length < length);
            if all.get(at).is_none_or(|of| of.length != length) {
                let places = Vec::new();
                all.insert(at, OfLength { length, places });
            }
            let known = &mut all[at].places;
            match known.binary_search_by(|(known, _)| known.cmp(&beginning)) {
                Ok(at) => known[at].1.push(place),
                Err(at) => known.insert(at, (beginning, vec![place])),
            }
        }
        Self(all)
    }

    /// The first place whose pattern `matches`, which is asked only where that may be.
    pub(crate) fn first(&self, key: &[u8], matches: impl Fn(usize) -> bool) -> Option<usize> {
        let mut first = None;
        for OfLength { length, places } in &self.0 {
            let Some(beginning) = key.get(..*length) else {
                break;
            };
            let known = places.binary_search_by(|(known, _)| known.as_slice().cmp(beginning));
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
    fn the_first_that_matches_is_found_wherever_it_stands() {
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
        let beginnings = Beginnings::of(patterns.iter());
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
            let found = beginnings.first(key.as_bytes(), matches);
            assert_eq!(found, wanted, "{key}");
        }
    }

    #[test]
    fn what_begins_otherwise_is_not_looked_at() {
        let patterns: Vec<Glob> = (0..1_000)
            .map(|n| Glob::parse(&format!("k{n}/*")).unwrap())
            .collect();
        let beginnings = Beginnings::of(patterns.iter());
        let looks = std::cell::Cell::new(0);
        let found = beginnings.first(b"k500/7", |place| {
            looks.set(looks.get() + 1);
            patterns[place].matches(b"k500/7")
        });
        assert_eq!((found, looks.get()), (Some(500), 1));
    }
}
