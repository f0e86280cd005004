//! Compares the encoders' output with the files in `tests/golden`, one per format and version.
//!
//! A file name ends in the feature level or format of its newest field. The files are hexadecimal
//! (`xxd -r -p` decodes them). Each crate compares its formats in its own unit tests.

use std::{fs, io, path::Path};

const BYTES_PER_LINE: usize = 32;

/// Returns the bytes of a golden file, and panics unless they equal `written`. `make golden` writes
/// missing files and changes no other.
pub fn golden(name: &str, written: &[u8]) -> Vec<u8> {
    // A binary that was built in another checkout must read the files of this one.
    let manifest_dir = std::env::var("CARGO_MANIFEST_DIR");
    let manifest_dir = manifest_dir.unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let mut directories = Path::new(&manifest_dir)
        .ancestors()
        .map(|it| it.join("tests/golden"));
    let directory = directories.find(|it| it.is_dir());
    let path = directory.expect("the crate is in a checkout").join(name);
    let written = to_text(written);
    let stored = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let writes = std::env::var("HOLDFAST_GOLDEN").is_ok_and(|mode| mode == "write");
            assert!(writes, "tests/golden/{name} is missing: run `make golden`");
            fs::create_dir_all(path.parent().expect("the path is in tests/golden"))
                .and_then(|()| fs::write(&path, &written))
                .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            written.clone()
        }
        stored => stored.unwrap_or_else(|error| panic!("{}: {error}", path.display())),
    };
    assert!(
        stored == written,
        "tests/golden/{name} differs from the current encoding, and deployed nodes may still write it. Give the changed format a new version and a new file. If no node has ever written the old format, remove its file and run `make golden`.\nstored\n{stored}\ncurrent\n{written}"
    );
    from_text(&stored)
}

fn to_text(bytes: &[u8]) -> String {
    let line = |bytes: &[u8]| -> String {
        let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
        digits.chain(["\n".to_owned()]).collect()
    };
    bytes.chunks(BYTES_PER_LINE).map(line).collect()
}

fn from_text(text: &str) -> Vec<u8> {
    let digits: Vec<u32> = text
        .chars()
        .filter_map(|digit| digit.to_digit(16))
        .collect();
    digits
        .chunks(2)
        .map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | *digit as u8))
        .collect()
}
