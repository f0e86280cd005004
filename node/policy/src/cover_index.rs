//! Finds the earlier globs that cover a glob, without comparing all pairs.
//!
//! A glob that covers another matches any example of the other's keys, so that example contains each
//! of its literal runs. Each glob is indexed by its rarest run.

use std::collections::{BTreeSet, HashMap};

use crate::glob::Glob;

pub struct CoverIndex<'g> {
    patterns: Vec<&'g Glob>,
    /// The positions of the patterns, by their rarest run. Patterns without a literal have the empty run.
    by_run: HashMap<Vec<u8>, Vec<usize>>,
    run_lengths: BTreeSet<usize>,
}

impl<'g> CoverIndex<'g> {
    pub fn of(patterns: impl Iterator<Item = &'g Glob>) -> Self {
        let patterns: Vec<&Glob> = patterns.collect();
        let runs: Vec<_> = patterns.iter().map(|glob| glob.literal_runs()).collect();
        let mut counts: HashMap<&[u8], usize> = HashMap::new();
        for run in runs.iter().flatten() {
            *counts.entry(run.as_slice()).or_default() += 1;
        }
        let mut by_run: HashMap<Vec<u8>, Vec<usize>> = HashMap::new();
        for (position, own) in runs.iter().enumerate() {
            let rarest = own.iter().min_by_key(|run| counts[run.as_slice()]);
            let rarest = rarest.cloned().unwrap_or_default();
            by_run.entry(rarest).or_default().push(position);
        }
        Self {
            patterns,
            run_lengths: by_run.keys().map(Vec::len).collect(),
            by_run,
        }
    }

    /// Returns the first position before `position` that `counts`, and whose pattern matches every key
    /// that the pattern at `position` does.
    pub fn first_covering(&self, position: usize, counts: impl Fn(usize) -> bool) -> Option<usize> {
        let pattern = self.patterns[position];
        let example = pattern.example();
        let mut runs = BTreeSet::new();
        for &length in self.run_lengths.range(..=example.len()) {
            for start in 0..=example.len() - length {
                runs.insert(&example[start..start + length]);
            }
        }
        let candidates = runs.into_iter().filter_map(|run| self.by_run.get(run));
        let firsts = candidates.filter_map(|positions| {
            let mut earlier = positions.iter().copied().take_while(|&at| at < position);
            earlier.find(|&at| {
                let glob = self.patterns[at];
                counts(at) && glob.matches(&example) && glob.covers(pattern)
            })
        });
        firsts.min()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn index_agrees_with_comparing_all_pairs(texts in prop::collection::vec(r"(a|b|\*|\?|\[a\]|\[ab\]|\[!a\]){1,4}", 1..12)) {
            let globs: Vec<Glob> = texts.iter().map(|text| Glob::parse(text).unwrap()).collect();
            let index = CoverIndex::of(globs.iter());
            for (at, glob) in globs.iter().enumerate() {
                let wanted = globs[..at].iter().position(|earlier| earlier.covers(glob));
                prop_assert_eq!(index.first_covering(at, |_| true), wanted);
            }
        }
    }

    #[test]
    fn comparisons_grow_linearly() {
        for shape in ["tenant/N/*", "*/N.json", "tenant/*/item/N/*"] {
            let glob = |n: usize| Glob::parse(&shape.replace('N', &n.to_string())).unwrap();
            let globs: Vec<Glob> = (0..2_000).map(glob).collect();
            let (index, compared) = (CoverIndex::of(globs.iter()), Cell::new(0));
            for at in 0..globs.len() {
                let counts = |_| {
                    compared.set(compared.get() + 1);
                    true
                };
                assert_eq!(index.first_covering(at, counts), None);
            }
            assert!(compared.get() <= globs.len(), "{shape}: {compared:?}");
        }
    }
}
