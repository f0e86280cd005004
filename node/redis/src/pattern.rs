//! Redis's glob patterns, which match bytes. Unlike a policy's pattern, every byte string is valid,
//! and `^` negates a class. Matching takes `key × pattern` time at worst.

use holdfast_proto::limits::KEY_BYTES_MAX;

/// A parsed pattern.
pub(crate) struct Pattern(Vec<Token>);

enum Token {
    Star,
    Byte(u8),
    Class(ByteSet),
}

#[derive(Clone, Copy, Default)]
struct ByteSet([u64; 4]);

impl Pattern {
    pub(crate) fn parse(mut text: &[u8]) -> Self {
        let (mut tokens, mut length) = (Vec::new(), 0);
        // Once the pattern needs more bytes than a key has, its remainder is irrelevant.
        while length <= KEY_BYTES_MAX
            && let [first, rest @ ..] = text
        {
            let (token, rest) = match (*first, rest) {
                (b'*', rest) => (Token::Star, rest),
                (b'?', rest) => (Token::Class(ByteSet::default().inverted()), rest),
                (b'[', rest) => parse_class(rest),
                (b'\\', [escaped, rest @ ..]) => (Token::Byte(*escaped), rest),
                (byte, rest) => (Token::Byte(byte), rest),
            };
            text = rest;
            let is_star = matches!(token, Token::Star);
            length += usize::from(!is_star);
            if !is_star || !matches!(tokens.last(), Some(Token::Star)) {
                tokens.push(token);
            }
        }
        Self(tokens)
    }

    /// Returns the prefix that all matching keys share.
    pub(crate) fn literal_prefix(&self) -> Vec<u8> {
        let bytes = self.0.iter().map_while(|token| match token {
            Token::Byte(byte) => Some(*byte),
            Token::Star | Token::Class(_) => None,
        });
        bytes.collect()
    }

    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        let (mut token, mut at) = (0, 0);
        // Only the latest star needs to be extended after a mismatch.
        let mut retry = None;
        while let Some(&byte) = key.get(at) {
            let is_match = match self.0.get(token) {
                Some(Token::Star) => {
                    token += 1;
                    retry = Some((token, at));
                    continue;
                }
                Some(Token::Byte(wanted)) => *wanted == byte,
                Some(Token::Class(class)) => class.contains(byte),
                None => false,
            };
            if is_match {
                (token, at) = (token + 1, at + 1);
            } else if let Some((after_star, start)) = retry {
                (token, at) = (after_star, start + 1);
                retry = Some((token, at));
            } else {
                return false;
            }
        }
        matches!(self.0[token..], [] | [Token::Star])
    }
}

impl ByteSet {
    /// Adds the bytes between two ends, which may be in either order.
    fn add(&mut self, one: u8, other: u8) {
        let (low, high) = (u32::from(one.min(other)), u32::from(one.max(other)));
        for (word, first) in self.0.iter_mut().zip([0_u32, 64, 128, 192]) {
            if high >= first && low < first + 64 {
                let from_low = u64::MAX << low.saturating_sub(first);
                *word |= from_low & (u64::MAX >> (first + 63).saturating_sub(high));
            }
        }
    }

    fn inverted(self) -> Self {
        Self(self.0.map(|word| !word))
    }

    fn contains(&self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] & (1 << (byte % 64)) != 0
    }
}

/// Parses a class from after its `[`, and returns it with the remaining text. The end of the pattern
/// also ends a class.
fn parse_class(text: &[u8]) -> (Token, &[u8]) {
    let negated = text.strip_prefix(b"^");
    let (mut text, mut set) = (negated.unwrap_or(text), ByteSet::default());
    let rest = loop {
        let (one, other, rest) = match text {
            [] => break text,
            [b']', rest @ ..] => break rest,
            [b'\\', byte, rest @ ..] => (byte, byte, rest),
            [one, b'-', other, rest @ ..] => (one, other, rest),
            [byte, rest @ ..] => (byte, byte, rest),
        };
        set.add(*one, *other);
        text = rest;
    };
    if negated.is_some() {
        set = set.inverted();
    }
    (Token::Class(set), rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let keys = ["!", "-", "[", "\\", "]", "a", "ab", "abab", "b"];
        for (pattern, expected) in [
            ("", ""),
            ("**", "! - [ \\ ] a ab abab b"),
            ("a*", "a ab abab"),
            ("*ab", "ab abab"),
            ("a*a?", "abab"),
            ("[a", "a"),
            ("[]", ""),
            ("[^]", "! - [ \\ ] a b"),
            ("[^a]", "! - [ \\ ] b"),
            ("[!a]", "! a"),
            ("[a-]", "] a"),
            ("[z-a]", "a b"),
            ("[\\]]", "]"),
            ("[\\", "\\"),
            ("\\", "\\"),
            ("\\[", "["),
        ] {
            let parsed = Pattern::parse(pattern.as_bytes());
            let found = keys
                .into_iter()
                .filter(|key| parsed.matches(key.as_bytes()));
            assert_eq!(found.collect::<Vec<_>>().join(" "), expected, "{pattern}");
        }
    }

    #[test]
    fn range_has_exactly_the_bytes_between_its_ends() {
        for (low, high) in [(0, 255), (63, 64), (64, 127), (1, 200), (255, 255)] {
            let pattern = Pattern::parse(&[b'[', low, b'-', high, b']']);
            for byte in 0..=u8::MAX {
                assert_eq!(pattern.matches(&[byte]), (low..=high).contains(&byte));
            }
        }
    }

    #[test]
    fn many_stars_do_not_backtrack_exponentially() {
        let key = [b'a'; KEY_BYTES_MAX];
        assert!(!Pattern::parse(format!("{}b", "*a".repeat(500)).as_bytes()).matches(&key));
        assert!(Pattern::parse("*a".repeat(KEY_BYTES_MAX).as_bytes()).matches(&key));
        assert!(!Pattern::parse("*a".repeat(100_000).as_bytes()).matches(&key));
    }
}
