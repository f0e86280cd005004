//! LCS: the longest common subsequence of two values.

use bytes::Bytes;

use crate::{
    numbers::integer,
    reply::{CommandError, Reply},
};

/// The limit on the product of the two lengths. The search takes that many steps without yielding.
const CELLS_MAX: usize = 1 << 20;
/// Part of the error for that limit.
pub(super) const TOO_LONG: &str = "too long for LCS";

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LcsOptions {
    length_only: bool,
    indexes: bool,
    with_match_length: bool,
    min_match_length: usize,
}

/// A run of bytes that both values contain.
#[derive(Debug, PartialEq, Eq)]
struct CommonRun {
    starts: (usize, usize),
    length: usize,
}

impl LcsOptions {
    /// `[LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
    pub(super) fn parse(words: &[Bytes]) -> Result<Self, CommandError> {
        let (mut options, mut words) = (Self::default(), words.iter());
        while let Some(word) = words.next() {
            match word.to_ascii_uppercase().as_slice() {
                b"LEN" => options.length_only = true,
                b"IDX" => options.indexes = true,
                b"WITHMATCHLEN" => options.with_match_length = true,
                b"MINMATCHLEN" => {
                    let length = integer(words.next().ok_or(CommandError::SYNTAX)?)?;
                    options.min_match_length = usize::try_from(length).unwrap_or(0);
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if options.length_only && options.indexes {
            return Err(CommandError::Message(
                "ERR If you want both the length and indexes, please just use IDX.",
            ));
        }
        Ok(options)
    }

    pub(super) fn reply(&self, a: &[u8], b: &[u8]) -> Reply {
        if a.len().saturating_mul(b.len()) > CELLS_MAX {
            return Reply::error(format!(
                "ERR values of {} and {} bytes are {TOO_LONG}; the product of their lengths must not exceed {CELLS_MAX}",
                a.len(),
                b.len()
            ));
        }
        let runs = common_runs(a, b);
        let length = Reply::count(runs.iter().map(|run| run.length).sum());
        if self.length_only {
            return length;
        }
        if !self.indexes {
            let parts = runs.iter().rev();
            let bytes = parts.flat_map(|run| &a[run.starts.0..][..run.length]);
            return Reply::Bulk(bytes.copied().collect());
        }
        let matches = runs
            .iter()
            .filter(|run| run.length >= self.min_match_length)
            .map(|run| self.describe(run));
        Reply::Map(vec![
            ("matches", Reply::Array(matches.collect())),
            ("len", length),
        ])
    }

    fn describe(&self, run: &CommonRun) -> Reply {
        let range = |start: usize| {
            Reply::Array(vec![
                Reply::count(start),
                Reply::count(start + run.length - 1),
            ])
        };
        let mut fields = vec![range(run.starts.0), range(run.starts.1)];
        if self.with_match_length {
            fields.push(Reply::count(run.length));
        }
        Reply::Array(fields)
    }
}

/// Returns the runs of a longest common subsequence, last first. Ties are broken as in Redis.
fn common_runs(a: &[u8], b: &[u8]) -> Vec<CommonRun> {
    let mut runs: Vec<CommonRun> = Vec::new();
    if a.is_empty() || b.is_empty() {
        return runs;
    }
    // The length for each pair of prefixes. It is at most the square root of `CELLS_MAX`.
    let mut lengths = vec![0_u16; (a.len() + 1) * (b.len() + 1)];
    let cell = |i: usize, j: usize| i * (b.len() + 1) + j;
    for (i, x) in a.iter().enumerate() {
        for (j, y) in b.iter().enumerate() {
            lengths[cell(i + 1, j + 1)] = if x == y {
                lengths[cell(i, j)] + 1
            } else {
                lengths[cell(i, j + 1)].max(lengths[cell(i + 1, j)])
            };
        }
    }
    let (mut i, mut j) = (a.len(), b.len());
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            let extended = runs.pop_if(|run| run.starts == (i, j));
            (i, j) = (i - 1, j - 1);
            runs.push(CommonRun {
                starts: (i, j),
                length: extended.map_or(1, |run| run.length + 1),
            });
        } else if lengths[cell(i - 1, j)] > lengths[cell(i, j - 1)] {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_runs_within_its_bound() {
        let (a, b) = (b"ohmytext", b"mynewtext");
        let run = |starts, length| CommonRun { starts, length };
        assert_eq!(common_runs(a, b), [run((4, 5), 4), run((2, 0), 2)]);
        let options = LcsOptions::default();
        assert_eq!(options.reply(a, b), Reply::text("mytext"));
        assert_eq!(options.reply(a, b""), Reply::text(""));
        assert!(options.reply(&[0; 1025], &[0; 1024]).is_error());
    }
}
