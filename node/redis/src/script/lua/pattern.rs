//! Lua 5.1 patterns. The C matcher can neither be interrupted nor limit its recursion.

use std::ops::Range;

use mlua::{Error, Result};

use super::{budget::Budget, failure::library_limit};

const PATTERN_BYTES_MAX: usize = 64 << 10;
const CAPTURES_MAX: usize = 32;
/// The repeated items of a pattern. Matching recurses once for each.
const REPEATS_MAX: usize = 200;

pub(super) struct Pattern {
    items: Vec<Item>,
    pub(super) is_anchored: bool,
    /// The captures of the latest match.
    pub(super) captures: Vec<Capture>,
}

#[derive(Clone)]
pub(super) struct Capture {
    pub(super) range: Range<usize>,
    /// The capture is `()`, whose value is its position.
    pub(super) is_position: bool,
}

enum Item {
    One(ByteSet),
    Repeat {
        set: ByteSet,
        max: usize,
        is_greedy: bool,
    },
    Open(usize),
    Close(usize),
    Backreference(usize),
    Balanced(u8, u8),
    Frontier(ByteSet),
    End,
}

#[derive(Clone, Copy, Default)]
struct ByteSet([u64; 4]);

struct Matcher<'a> {
    text: &'a [u8],
    captures: &'a mut [Capture],
    budget: &'a Budget,
}

impl Pattern {
    /// Compiles a pattern. A leading `^` is an ordinary character unless `may_anchor` is set.
    pub(super) fn compile(source: &[u8], may_anchor: bool, budget: &Budget) -> Result<Self> {
        if source.len() > PATTERN_BYTES_MAX {
            return Err(library_limit(
                "the length of a pattern",
                "pattern too complex",
            ));
        }
        budget.spend(8 * source.len())?;
        let is_anchored = may_anchor && source.starts_with(b"^");
        let mut rest = &source[usize::from(is_anchored)..];
        let (mut items, mut captures) = (Vec::new(), Vec::new());
        let (mut open, mut repeats) = (Vec::new(), 0);
        while !rest.is_empty() {
            let item;
            (item, rest) = match rest {
                [b'(', after @ ..] => {
                    open.push(captures.len());
                    captures.push(Capture {
                        range: 0..0,
                        is_position: after.starts_with(b")"),
                    });
                    (Item::Open(captures.len() - 1), after)
                }
                [b')', after @ ..] => match open.pop() {
                    Some(index) => (Item::Close(index), after),
                    None => return Err(Error::runtime("invalid pattern capture")),
                },
                [b'$'] => (Item::End, &[][..]),
                [b'%', b'b', left, right, after @ ..] => (Item::Balanced(*left, *right), after),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', b'[', after @ ..] => {
                    let (set, after) = ByteSet::bracketed(after)?;
                    (Item::Frontier(set), after)
                }
                [b'%', b'f', ..] => {
                    return Err(Error::runtime("missing '[' after '%f' in pattern"));
                }
                [b'%', digit @ b'0'..=b'9', after @ ..] => {
                    let index = usize::from(digit.wrapping_sub(b'1'));
                    if index >= captures.len() || open.contains(&index) {
                        return Err(Error::runtime("invalid capture index"));
                    }
                    (Item::Backreference(index), after)
                }
                _ => {
                    let (set, after) = ByteSet::first_of(rest)?;
                    let repeat = |max, is_greedy| Item::Repeat {
                        set,
                        max,
                        is_greedy,
                    };
                    match after {
                        [b'?', after @ ..] => (repeat(1, true), after),
                        [b'*', after @ ..] => (repeat(usize::MAX, true), after),
                        [b'-', after @ ..] => (repeat(usize::MAX, false), after),
                        [b'+', after @ ..] => {
                            items.push(Item::One(set));
                            (repeat(usize::MAX, true), after)
                        }
                        _ => (Item::One(set), after),
                    }
                }
            };
            repeats += usize::from(matches!(item, Item::Repeat { .. }));
            if captures.len() > CAPTURES_MAX {
                return Err(Error::runtime("too many captures"));
            }
            if repeats > REPEATS_MAX {
                return Err(library_limit(
                    "the repeated items of a pattern",
                    "pattern too complex",
                ));
            }
            items.push(item);
        }
        if !open.is_empty() {
            return Err(Error::runtime("unfinished capture"));
        }
        Ok(Self {
            items,
            is_anchored,
            captures,
        })
    }

    /// Returns the first match that starts at `from` or later.
    pub(super) fn find(
        &mut self,
        text: &[u8],
        from: usize,
        budget: &Budget,
    ) -> Result<Option<Range<usize>>> {
        let mut matcher = Matcher {
            text,
            captures: &mut self.captures,
            budget,
        };
        for start in from..=text.len() {
            if let Some(end) = matcher.end_of(&self.items, start)? {
                return Ok(Some(start..end));
            }
            if self.is_anchored {
                break;
            }
        }
        Ok(None)
    }
}

impl Matcher<'_> {
    /// Matches `items` at `at`, and returns where the match ends.
    fn end_of(&mut self, mut items: &[Item], mut at: usize) -> Result<Option<usize>> {
        while let [item, rest @ ..] = items {
            self.budget.spend(1)?;
            let ahead = &self.text[at..];
            let length = match *item {
                Item::One(set) => ahead.first().filter(|byte| set.has(**byte)).map(|_| 1),
                Item::Repeat {
                    set,
                    max,
                    is_greedy: true,
                } => {
                    let run = ahead.iter().take(max).take_while(|byte| set.has(**byte));
                    let longest = run.count();
                    self.budget.spend(longest / 4)?;
                    return self.first_end(rest, (at..=at + longest).rev());
                }
                Item::Repeat { set, .. } => {
                    let run = ahead.iter().take_while(|byte| set.has(**byte));
                    let later = run.enumerate().map(|(index, _)| at + index + 1);
                    return self.first_end(rest, std::iter::once(at).chain(later));
                }
                Item::Open(index) => {
                    self.captures[index].range.start = at;
                    Some(0)
                }
                Item::Close(index) => {
                    self.captures[index].range.end = at;
                    Some(0)
                }
                Item::Backreference(index) => {
                    let Capture { range, is_position } = self.captures[index].clone();
                    let earlier = &self.text[range];
                    self.budget.spend(earlier.len() / 16)?;
                    (!is_position && ahead.starts_with(earlier)).then_some(earlier.len())
                }
                Item::Balanced(left, right) => self.balanced(ahead, left, right)?,
                Item::Frontier(set) => {
                    let before = self.text[..at].last().copied().unwrap_or(0);
                    let next = ahead.first().copied().unwrap_or(0);
                    (!set.has(before) && set.has(next)).then_some(0)
                }
                Item::End => ahead.is_empty().then_some(0),
            };
            let Some(length) = length else {
                return Ok(None);
            };
            (items, at) = (rest, at + length);
        }
        Ok(Some(at))
    }

    fn first_end(
        &mut self,
        items: &[Item],
        starts: impl Iterator<Item = usize>,
    ) -> Result<Option<usize>> {
        for start in starts {
            if let Some(end) = self.end_of(items, start)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Returns the length of the balanced group that `text` begins with.
    fn balanced(&self, text: &[u8], left: u8, right: u8) -> Result<Option<usize>> {
        if text.first() != Some(&left) {
            return Ok(None);
        }
        let mut depth = 1_usize;
        for (index, &byte) in text.iter().enumerate().skip(1) {
            self.budget.spend(1)?;
            if byte == right {
                depth -= 1;
            } else if byte == left {
                depth += 1;
            }
            if depth == 0 {
                return Ok(Some(index + 1));
            }
        }
        Ok(None)
    }
}

impl ByteSet {
    /// Parses the character, class or set that `source` begins with.
    fn first_of(source: &[u8]) -> Result<(Self, &[u8])> {
        match source {
            [b'.', after @ ..] => Ok((Self::default().complement(), after)),
            [b'[', after @ ..] => Self::bracketed(after),
            [b'%', class, after @ ..] => Ok((Self::class(*class), after)),
            [] | [b'%'] => Err(Error::runtime("malformed pattern (ends with '%')")),
            [byte, after @ ..] => Ok((Self::of([*byte]), after)),
        }
    }

    /// Parses a set after its opening bracket.
    fn bracketed(source: &[u8]) -> Result<(Self, &[u8])> {
        let is_negated = source.starts_with(b"^");
        let source = &source[usize::from(is_negated)..];
        // Lua finds the end before it looks for ranges, so `%` escapes a bracket even in `a-%]`.
        let mut end = 0;
        while end == 0 || source.get(end) != Some(&b']') {
            end += match source.get(end) {
                Some(b'%') => 2,
                Some(_) => 1,
                None => return Err(Error::runtime("malformed pattern (missing ']')")),
            };
        }
        let (mut set, mut rest) = (Self::default(), &source[..end]);
        loop {
            let members;
            (members, rest) = match rest {
                [] => break,
                [b'%'] => (Self::class(b']'), &[][..]),
                [b'%', class, after @ ..] => (Self::class(*class), after),
                [low, b'-', high, after @ ..] => (Self::of(*low..=*high), after),
                [byte, after @ ..] => (Self::of([*byte]), after),
            };
            set = Self(std::array::from_fn(|word| set.0[word] | members.0[word]));
        }
        let set = if is_negated { set.complement() } else { set };
        Ok((set, &source[end + 1..]))
    }

    /// Returns the set for `%` and the given character.
    fn class(name: u8) -> Self {
        let is_member: fn(&u8) -> bool = match name.to_ascii_lowercase() {
            b'a' => u8::is_ascii_alphabetic,
            b'c' => u8::is_ascii_control,
            b'd' => u8::is_ascii_digit,
            b'l' => u8::is_ascii_lowercase,
            b'p' => u8::is_ascii_punctuation,
            b's' => |byte| matches!(byte, b' ' | b'\t'..=b'\r'),
            b'u' => u8::is_ascii_uppercase,
            b'w' => u8::is_ascii_alphanumeric,
            b'x' => u8::is_ascii_hexdigit,
            b'z' => |byte| *byte == 0,
            _ => return Self::of([name]),
        };
        let set = Self::of((0..128).filter(is_member));
        if name.is_ascii_uppercase() {
            set.complement()
        } else {
            set
        }
    }

    fn of(bytes: impl IntoIterator<Item = u8>) -> Self {
        let mut set = Self::default();
        for byte in bytes {
            set.0[usize::from(byte / 64)] |= 1 << (byte % 64);
        }
        set
    }

    fn complement(self) -> Self {
        Self(self.0.map(|word| !word))
    }

    fn has(self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] & (1 << (byte % 64)) != 0
    }
}
