//! The fuzz entry points of this crate, and the input format that those of all crates share.
//!
//! An entry point panics if a parser misbehaves, and returns whether the parser accepted the input.

#[cfg(any(test, fuzzing))]
mod image;

use std::{fs, path::Path};

#[cfg(any(test, fuzzing))]
pub use self::image::image;
#[cfg(any(test, fuzzing))]
pub use crate::codec::fuzz::request;

/// The longest expanded input. It exceeds the line, string and block sizes of the parsers.
const INPUT_BYTES_MAX: usize = 128 << 10;

/// Replaces each `<<N*text>>` with N copies of the text, so that a short input can reach a limit.
pub fn expand(mut input: &[u8]) -> Vec<u8> {
    let mut output = Vec::with_capacity(input.len());
    while let Some((before, rest)) = split_once(input, b"<<")
        && let Some((count, rest)) = split_once(rest, b"*")
        && let Ok(count) = String::from_utf8_lossy(count).parse::<usize>()
        && let Some((text, rest)) = split_once(rest, b">>")
    {
        output.extend_from_slice(before);
        let capacity = INPUT_BYTES_MAX.saturating_sub(output.len());
        output.extend_from_slice(&text.repeat(count.min(capacity / text.len().max(1))));
        input = rest;
    }
    output.extend_from_slice(input);
    output
}

/// Returns the first line of the input, and the remainder.
pub fn first_line(input: &[u8]) -> (&[u8], &[u8]) {
    split_once(input, b"\n").unwrap_or((input, &[]))
}

/// Runs the inputs in `tests/fuzz/seeds/<target>`. The entry point must reject those whose name
/// starts with `invalid`, and accept the others.
pub fn replay(target: &str, entry_point: fn(&[u8]) -> bool) {
    // A binary that was built in another checkout must read the files of this one.
    let manifest_dir = std::env::var("CARGO_MANIFEST_DIR");
    let manifest_dir = manifest_dir.unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let mut directories = Path::new(&manifest_dir)
        .ancestors()
        .map(|it| it.join("tests/fuzz/seeds").join(target));
    let directory = directories.find(|it| it.is_dir());
    let directory = directory.expect("the target has seed inputs");
    let (mut accepted, mut rejected) = (0, 0);
    for entry in fs::read_dir(directory).expect("the seed inputs can be listed") {
        let entry = entry.expect("the seed inputs can be listed");
        let input = fs::read(entry.path()).expect("a seed input can be read");
        let name = entry.file_name().to_string_lossy().into_owned();
        // Shown if the entry point panics.
        println!("{target}/{name}");
        let is_valid = !name.starts_with("invalid");
        assert_eq!(entry_point(&expand(&input)), is_valid, "{target}/{name}");
        accepted += usize::from(is_valid);
        rejected += usize::from(!is_valid);
    }
    assert!(
        accepted > 0 && rejected > 0,
        "{target} needs both valid and invalid seed inputs"
    );
}

fn split_once<'a>(input: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut windows = input.windows(separator.len());
    let at = windows.position(|window| window[0] == separator[0] && window == separator)?;
    Some((&input[..at], &input[at + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_expand_up_to_the_limit() {
        assert_eq!(expand(b"a<<3*bc>>d<<0*e>><<x*f>>"), b"abcbcbcd<<x*f>>");
        assert_eq!(expand(b"<<99999999999*ab>>").len(), INPUT_BYTES_MAX);
    }

    #[test]
    fn image_seeds() {
        replay("image", image);
    }

    #[test]
    fn request_seeds() {
        replay("request", request);
    }
}
