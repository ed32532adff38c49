//! Fuzzes the manifest and the row files of a snapshot, with and without repaired checksums.

#[path = "../../../../../../tests/fuzz/driver.rs"]
mod driver;

use annulus_proto::v1::AppliedSplit;

use self::driver::{mutate, pick};
use super::*;

#[test]
fn snapshot() {
    driver::run(15_000, |random| match random.below(4) {
        0 => manifest_case(random, false),
        1 => manifest_case(random, true),
        kind => rows_case(random, kind == 2),
    });
}

fn manifest_case(random: &Random, is_repaired: bool) -> bool {
    let file = |id| FileEntry { id, bytes: random.below(1 << 30), crc: random.u64() as u32 };
    let mut original = manifest((0..random.below(4)).map(file).collect());
    original.state.machine_version = *pick(random, &[1, 2]);
    if original.state.is_upgraded() {
        original.state.splits = vec![AppliedSplit::default(); random.below(3) as usize];
    }
    let mut bytes = original.encode().to_vec();
    mutate(random, &mut bytes);
    if is_repaired && let Some((head, body)) = bytes.split_at_mut_checked(5) {
        head[1..].copy_from_slice(&crc32fast::hash(body).to_be_bytes());
    }
    let Ok(found) = Manifest::decode(bytes.into()) else { return false };
    assert!(is_repaired || found == original, "{found:?}");
    // A receiver stores the manifest that it has decoded, and must be able to read it back.
    assert_eq!(Manifest::decode(found.encode()).unwrap().encode(), found.encode());
    true
}

fn encode(rows: &[Row]) -> Vec<u8> {
    let mut out = BytesMut::from(&file_head()[..]);
    rows.iter().for_each(|(name, value)| put_row(&mut out, name, value).unwrap());
    out.to_vec()
}

/// Both readers must agree, and their rows must be exactly what the file holds.
fn rows_case(random: &Random, is_repaired: bool) -> bool {
    let text = |most| Bytes::from_iter((0..random.below(most)).map(|_| random.u64() as u8));
    let mut rows: Vec<Row> = (0..random.below(6)).map(|_| (text(8), text(20))).collect();
    if random.below(500) == 0 {
        // The following rows then lie around the end of the first chunk.
        rows.insert(0, (text(8), vec![7; CHUNK_BYTES - random.below(60) as usize].into()));
    }
    let original = encode(&rows);
    let mut bytes = original.clone();
    mutate(random, &mut bytes);
    let (disk, dir) = (SimDisk::new(random.clone()), Path::new("/snapshot"));
    disk.create_dir_all(dir).unwrap();
    FileWriter::create(&disk, dir, 3).unwrap().write(&bytes).unwrap();
    let listed = if is_repaired { &bytes } else { &original };
    let entry = FileEntry { id: 3, bytes: listed.len() as u64, crc: crc32fast::hash(listed) };
    let Ok(reader) = FileReader::open(&disk, dir, entry) else { return false };
    let found = paged(&reader);
    assert!(found == streamed(reader, random), "the readers disagree");
    found.inspect(|rows| assert!(encode(rows) == *listed, "the rows are wrong")).is_some()
}

fn paged(reader: &FileReader) -> Option<Vec<Row>> {
    let (mut rows, mut next) = (Vec::new(), Some(FileCursor::default()));
    while let Some(at) = next {
        let page = reader.rows(at).ok()?;
        rows.extend(page.0);
        next = page.1;
    }
    Some(rows)
}

fn streamed(mut reader: FileReader, random: &Random) -> Option<Vec<Row>> {
    let (mut rows, mut parser) = (Vec::new(), RowReader::default());
    while !reader.is_finished() {
        let chunk = reader.chunk().ok()?;
        for piece in chunk.chunks(1 + random.below(chunk.len() as u64) as usize) {
            rows.extend(parser.feed(piece).ok()?);
        }
    }
    parser.finish().ok().map(|()| rows)
}
