//! Parses complete commands into slices of the input. It accepts only the form that client libraries
//! send, and leaves everything else to the incremental parser, including all errors.

/// The digits of the longest length that is parsed in place.
const DIGITS_MAX: usize = 4;

/// Takes the header of a command from `input`, and returns the number of its words.
#[inline]
pub(crate) fn word_count(input: &mut &[u8]) -> Option<usize> {
    length(b'*', input)
}

/// Takes a word from `input`. It is never empty.
#[inline]
pub(crate) fn word<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = length(b'$', input)?;
    let (word, [b'\r', b'\n', rest @ ..]) = input.split_at_checked(length)? else {
        return None;
    };
    *input = rest;
    Some(word)
}

#[inline]
fn length(kind: u8, input: &mut &[u8]) -> Option<usize> {
    let [marker, first @ b'1'..=b'9', rest @ ..] = *input else {
        return None;
    };
    let (mut length, mut rest) = (usize::from(first - b'0'), rest);
    for _ in 0..DIGITS_MAX {
        match rest {
            [b'\r', b'\n', after @ ..] if *marker == kind => {
                *input = after;
                return Some(length);
            }
            [digit @ b'0'..=b'9', after @ ..] => {
                (length, rest) = (10 * length + usize::from(digit - b'0'), after);
            }
            _ => break,
        }
    }
    None
}

/// Checks that the incremental parser agrees on the first command. Returns whether there is one.
#[cfg(any(test, fuzzing))]
pub(super) fn check_against_parser(input: &[u8]) -> bool {
    let mut rest = input;
    let count = word_count(&mut rest);
    let words = count.and_then(|count| {
        (0..count)
            .map(|_| word(&mut rest))
            .collect::<Option<Vec<_>>>()
    });
    let Some(words) = words else { return false };
    let words = words
        .into_iter()
        .map(bytes::Bytes::copy_from_slice)
        .collect();
    let mut buffer = input.into();
    assert_eq!(super::Parser::default().next(&mut buffer), Ok(Some(words)));
    assert_eq!(buffer, rest);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_command_is_declined_or_parsed_like_any_other() {
        let command = b"*3\r\n$4\r\nMGET\r\n$10\r\n$1\r\na\r\n*1\r\r\n$1\r\nb\r\n";
        assert!(check_against_parser(command));
        for index in 0..command.len() {
            assert!(!check_against_parser(&command[..index]));
            for byte in 0..=u8::MAX {
                for end in [index, index + 1] {
                    check_against_parser(&[&command[..index], &[byte], &command[end..]].concat());
                }
            }
        }
    }
}
