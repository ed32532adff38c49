//! Small files that hold one protobuf message and are replaced atomically.
//!
//! ```text
//! version u8 = 1 | crc32 of the rest u32 | message (protobuf)
//! ```
//!
//! All functions block on disk I/O.

use std::io;
use std::path::Path;

use annulus_runtime::Disk;
use annulus_runtime::disk::{read_file, replace_file};
use annulus_types::limits::DECODE_BYTES;
use prost::Message;

const VERSION: u8 = 1;

/// Fails with `NotFound` if the file is missing, and with `InvalidData` if it is corrupt.
pub(crate) fn read<M: Message + Default>(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<M> {
    let bytes = read_file(disk, &dir.join(name), DECODE_BYTES as u64)?;
    let decode = || {
        let ([version, crc @ ..], body) = bytes.split_first_chunk::<5>()?;
        let is_intact = *version == VERSION && *crc == crc32fast::hash(body).to_be_bytes();
        M::decode(is_intact.then_some(body)?).ok()
    };
    decode().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt"))
}

pub(crate) fn write(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    message: &impl Message,
) -> io::Result<()> {
    let body = message.encode_to_vec();
    let head = crc32fast::hash(&body).to_be_bytes();
    replace_file(disk, dir, name, &[&[VERSION][..], &head, &body].concat())
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::AuthPolicy;
    use annulus_runtime::RealDisk;

    use super::*;

    #[test]
    fn record_keeps_its_format_and_detects_every_flipped_bit() {
        const GOLDEN: [u8; 11] = [1, 222, 203, 75, 99, 8, 2, 16, 1, 48, 1];
        let dir = tempfile::tempdir().unwrap();
        let read = || read::<AuthPolicy>(&RealDisk, dir.path(), "policy").map_err(|it| it.kind());
        assert_eq!(read(), Err(io::ErrorKind::NotFound));
        let policy = AuthPolicy { version: 2, enabled: true, era: 1, ..Default::default() };
        write(&RealDisk, dir.path(), "policy", &policy).unwrap();
        assert_eq!(read(), Ok(policy));
        let path = dir.path().join("policy");
        assert_eq!(read_file(&RealDisk, &path, 100).unwrap(), GOLDEN);
        let file = RealDisk.open(&path, annulus_runtime::Open::Write).unwrap();
        for bit in 0..GOLDEN.len() * 8 {
            let mut bytes = GOLDEN;
            bytes[bit / 8] ^= 1 << (bit % 8);
            file.write_all_at(&bytes, 0).unwrap();
            assert_eq!(read(), Err(io::ErrorKind::InvalidData));
        }
    }
}
