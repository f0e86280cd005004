//! The reference configuration. The file is the one that the systemd service uses, so its data
//! directory is replaced with the default at compile time.

/// Every option with its default, as `holdfastd default-config` prints it.
pub const DEFAULT_YAML: &str = match str::from_utf8(BYTES) {
    Ok(text) => text,
    Err(_) => panic!("holdfastd.yaml is not UTF-8"),
};

const FILE: &[u8] = include_bytes!("../../holdfastd.yaml");
const SERVICE_LINE: &[u8] = b"  data_dir: /var/lib/holdfast\n";
const DEFAULT_LINE: &[u8] = b"  data_dir: ./holdfast-data\n";
const LENGTH: usize = FILE.len() - SERVICE_LINE.len() + DEFAULT_LINE.len();

const BYTES: &[u8; LENGTH] = &{
    let (before, rest) = FILE.split_at(service_line_offset());
    let mut bytes = [0; LENGTH];
    let (head, tail) = bytes.split_at_mut(before.len());
    let (line, tail) = tail.split_at_mut(DEFAULT_LINE.len());
    head.copy_from_slice(before);
    line.copy_from_slice(DEFAULT_LINE);
    tail.copy_from_slice(rest.split_at(SERVICE_LINE.len()).1);
    bytes
};

const fn service_line_offset() -> usize {
    let (mut offset, mut matched) = (0, 0);
    while matched < SERVICE_LINE.len() {
        assert!(
            offset + matched < FILE.len(),
            "holdfastd.yaml must set `data_dir: /var/lib/holdfast`"
        );
        if FILE[offset + matched] == SERVICE_LINE[matched] {
            matched += 1;
        } else {
            (offset, matched) = (offset + 1, 0);
        }
    }
    offset
}
