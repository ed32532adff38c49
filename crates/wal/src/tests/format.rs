//! Golden bytes of the format, produced by an independent implementation of the crate documentation. They may change
//! only together with the version byte.

use annulus_runtime::Random;
use annulus_types::{GroupId, ReplicaId};
use bytes::Bytes;

use super::model::{id, stream, vote};
use crate::format::batch::{self, Batch, Head, Manifest, Seal};
use crate::format::record::{self, Change, Frames, Record};
use crate::format::{
    BLOCK, BadHeader, HEADER_BYTES, Header, Position, SECTOR, SECTOR_CONTENT, Salt, file_name,
    is_unwritten, parse_file_name,
};
use crate::{Damage, LogState, StreamId, Vote};

const HEADER: &str = "414e4e554c57414c010700000000000000efcdab8967452301232222221111111128209048";
const HEADER_2: &str = "414e4e554c57414c020700000000000000efcdab896745230123222222111111117b967d7d";
const FRONT: &str = concat!(
    "4157423c070000000000000000200000000000000100000006000000000000000050000000000000bc00",
    "000009a557538e000000000000008f1db6aa911e37930100000006000000000000000050000000000000",
    "efbeadde0100000003000000000000000400000000000000010109000000000000000400000000000000",
    "0c0000000000000000000000000000000000000000000000000000000000000000000000000000000000",
    "000000000000000000000000000000000000000000000000000000000000000000000109000000000000",
    "0004000000000000000c0000000000000001070000000000000005000000000000000a00000000000000",
    "64627aab3300000007000000000000000300000000000000040000000000000003010900000000000000",
    "040000000000000001d6b93c705b00000007000000000000000300000000000000040000000000000005",
    "01090000000000000004000000000000000c000000000000000108000000000000000500000000000000",
    "0b00000000000000007061796c6f6164",
);
const BACK: &str = concat!(
    "0100000006000000000000000050000000000000efbeadde010000000300000000000000040000000000",
    "00000101090000000000000004000000000000000c000000000000000000000000000000000000000000",
    "000000000000000000000000000000000000000000000000000000000000000000000000000000000000",
    "00000000000000000000000001090000000000000004000000000000000c000000000000000107000000",
    "0000000005000000000000000a000000000000004157423e070000000000000000200000000000000100",
    "000006000000000000000050000000000000bc00000009a557538e000000000000008f1db6aa59ba62a2",
);
const TAGS: [&str; 8] = [
    "77452381", "76452381", "75452381", "74452381", "73452381", "72452381", "71452381", "70452381",
];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn header() -> Header {
    Header {
        version: 1,
        number: 7,
        salt: Salt::from_random(0x0123_4567_89ab_cdef, None),
        previous_salt: Some(Salt::from_random(0x1111_1111_2222_2222, None)),
    }
}

fn golden_records() -> Vec<Record> {
    let stream = StreamId { group: GroupId(3), replica: ReplicaId(4) };
    let golden_vote = Vote { term: 9, leader: ReplicaId(4), committed: true };
    let change = Change::Entry { id: id(9, 4, 12), prev: Some(id(8, 5, 11)), membership: false };
    let payload = Bytes::from_static(b"payload");
    vec![Record::new(stream, Change::Vote(golden_vote)), Record { stream, change, payload }]
}

fn encode(records: &[Record], header: &Header, offset: u64) -> (Manifest, batch::Encoded) {
    let mut manifest = Manifest::describe(records);
    manifest.seals.push(Seal { segment: 6, end: 20480, checksum: 0xdead_beef });
    for item in &mut manifest.items {
        let (last, membership) = (Some(id(9, 4, 12)), Some(id(7, 5, 10)));
        item.state = LogState { last, membership, ..LogState::default() };
    }
    let mut frames = Frames::of(records);
    frames.stamp(header.number, header.salt);
    let mark = Position { segment: 6, offset: 20480 };
    let encoded = batch::encode(header, offset, mark, &manifest, &frames);
    (manifest, encoded)
}

fn segment(encoded: &batch::Encoded, offset: u64) -> Vec<u8> {
    let mut data = vec![0; offset as usize];
    data.extend_from_slice(&encoded.bytes);
    data
}

#[test]
fn segment_header_encoding_does_not_change() {
    let block = header().encode();
    assert_eq!(block.len() as u64, BLOCK);
    assert_eq!(hex(&block[..37]), HEADER);
    assert!(block[37..].iter().all(|byte| *byte == 0));
    assert_eq!(Header::decode(&block), Ok(header()));

    let upgraded = Header { version: 2, ..header() };
    let block = upgraded.encode();
    assert_eq!(hex(&block[..37]), HEADER_2, "older releases read the version from these 37 bytes");
    assert!(block[37..].iter().all(|byte| *byte == 0));
    assert_eq!(Header::decode(&block), Ok(upgraded));
}

#[test]
fn batch_encoding_does_not_change() {
    let (_, encoded) = encode(&golden_records(), &header(), HEADER_BYTES);
    assert_eq!((encoded.bytes.len() as u64, encoded.checksum), (BLOCK, 0x9337_1e91));
    let sectors: Vec<&[u8]> = encoded.bytes.chunks(SECTOR as usize).collect();
    let tags: Vec<String> =
        sectors.iter().map(|sector| hex(&sector[SECTOR_CONTENT as usize..])).collect();
    assert_eq!(tags, TAGS);
    let content: Vec<u8> =
        sectors.iter().flat_map(|sector| &sector[..SECTOR_CONTENT as usize]).copied().collect();
    assert_eq!(hex(&content[..FRONT.len() / 2]), FRONT);
    assert_eq!(hex(&content[content.len() - BACK.len() / 2..]), BACK);
    assert_eq!(crc32fast::hash(&encoded.bytes), 0x3449_7d4b);
}

#[test]
fn unknown_version_is_distinguished_from_corruption() {
    let mut block = header().encode();
    block[8] = 3;
    assert_eq!(Header::decode(&block), Err(BadHeader::Unreadable));
    let crc = crc32fast::hash(&block[..33]);
    block[33..37].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(Header::decode(&block), Err(BadHeader::Version(3)));
}

#[test]
fn every_record_kind_round_trips() {
    let some = Some(id(3, 4, 5));
    let damage = Damage { file: file_name(9), offset: 4096, reason: "röt".to_owned() };
    let other = Some(id(2, 4, 4));
    let state = LogState {
        vote: Some(vote(8)),
        committed: some,
        purged: None,
        last: some,
        membership: other,
    };
    let changes = [
        Change::Create,
        Change::Destroy,
        Change::Vote(vote(7)),
        Change::Committed(id(1, 2, 3)),
        Change::Entry { id: id(1, 2, 0), prev: None, membership: true },
        Change::Truncate { after: None, membership: other },
        Change::Truncate { after: some, membership: None },
        Change::Purge { upto: id(1, 2, 3), membership: other },
        Change::Reset { after: id(1, 2, 3), membership: other },
        Change::State(state),
        Change::State(LogState::default()),
        Change::Damaged(damage),
    ];
    let records: Vec<Record> =
        changes.iter().map(|change| Record::new(stream(1), change.clone())).collect();
    let offset = HEADER_BYTES + 3 * BLOCK;
    let (manifest, encoded) = encode(&records, &header(), offset);
    let found = Batch::read(&header(), &segment(&encoded, offset), offset).unwrap();
    assert_eq!((found.manifest, found.checksum), (manifest, encoded.checksum));
    let read: Vec<Change> = found.records.iter().map(|placed| placed.change.clone()).collect();
    assert_eq!(read, changes);
    let locations: Vec<_> = found.records.iter().map(|placed| placed.location).collect();
    assert_eq!(locations, encoded.locations);
}

#[test]
fn long_string_is_truncated_at_a_character_boundary() {
    let damage = Damage { file: "é".repeat(1000), offset: 0, reason: String::new() };
    let mut frames = Frames::of(&[Record::new(stream(1), Change::Damaged(damage))]);
    frames.stamp(7, header().salt);
    let found = record::decode(&frames.bytes, 7, header().salt).unwrap();
    let Change::Damaged(read) = found.change else { panic!("{found:?}") };
    assert_eq!(read.file, "é".repeat(512));
}

#[test]
fn changing_any_byte_invalidates_the_batch() {
    let (_, encoded) = encode(&golden_records(), &header(), HEADER_BYTES);
    let mut data = segment(&encoded, HEADER_BYTES);
    assert!(Batch::read(&header(), &data, HEADER_BYTES).is_some());
    for at in HEADER_BYTES as usize..data.len() {
        data[at] ^= 0x40;
        assert!(Batch::read(&header(), &data, HEADER_BYTES).is_none(), "byte {at}");
        data[at] ^= 0x40;
    }
}

#[test]
fn batch_does_not_decode_with_another_segment_number_salt_or_offset() {
    let (_, encoded) = encode(&golden_records(), &header(), HEADER_BYTES);
    let data = segment(&encoded, HEADER_BYTES);
    let other_number = Header { number: 8, ..header() };
    let other_salt = Header { salt: Salt::from_random(1 << 40, None), ..header() };
    for wrong in [other_number, other_salt] {
        assert!(Batch::read(&wrong, &data, HEADER_BYTES).is_none());
        assert!(Head::last(&wrong, &data, HEADER_BYTES).is_none());
    }
    let moved = segment(&encoded, HEADER_BYTES + BLOCK);
    assert!(Batch::read(&header(), &moved, HEADER_BYTES + BLOCK).is_none());
    assert!(Head::last(&header(), &moved, HEADER_BYTES + BLOCK).is_none());
}

#[test]
fn manifest_is_readable_from_either_end_of_the_batch() {
    let payload = Bytes::from(vec![9; 20_000]);
    let change = Change::Entry { id: id(9, 4, 12), prev: None, membership: true };
    let (manifest, encoded) =
        encode(&[Record { stream: stream(5), change, payload }], &header(), HEADER_BYTES);
    let data = segment(&encoded, HEADER_BYTES);
    let last_block = data.len() - BLOCK as usize;

    let mut front_gone = data.clone();
    front_gone[HEADER_BYTES as usize..last_block].fill(0xaa);
    assert!(Head::first(&header(), &front_gone, HEADER_BYTES).is_none());
    let head = Head::last(&header(), &front_gone, last_block as u64).unwrap();
    assert_eq!((head.offset, head.end()), (HEADER_BYTES, data.len() as u64));
    assert_eq!(head.manifest(&header(), &front_gone), Some(manifest.clone()));

    let mut back_gone = data;
    back_gone[last_block..].fill(0xaa);
    let head = Head::first(&header(), &back_gone, HEADER_BYTES).unwrap();
    assert_eq!(head.manifest(&header(), &back_gone), Some(manifest));
}

#[test]
fn recycling_a_file_changes_the_tag_of_every_sector() {
    let random = Random::seeded(3);
    for _ in 0..50 {
        let bits = random.u64();
        let previous_salt = Salt::from_random(bits, None);
        // This must hold even if the same random number is drawn twice.
        for bits in [random.u64(), bits] {
            let salt = Salt::from_random(bits, Some(previous_salt));
            let header = Header { version: 1, number: 7, salt, previous_salt: Some(previous_salt) };
            let (_, written) = encode(&golden_records(), &header, HEADER_BYTES);
            for (nth, sector) in written.bytes.chunks(SECTOR as usize).enumerate() {
                let offset = HEADER_BYTES + nth as u64 * SECTOR;
                assert!(!is_unwritten(sector, offset, Some(previous_salt)));
                assert!(is_unwritten(sector, offset, Some(salt)));
                assert!(is_unwritten(&[0; 512], offset, Some(previous_salt)));
            }
        }
    }
    assert!(!is_unwritten(&[1; 512], 0, None));
}

#[test]
fn segment_file_names_sort_in_numeric_order() {
    assert_eq!(file_name(12), "00000000000000000012.wal");
    assert_eq!(parse_file_name(&file_name(u64::MAX)), Some(u64::MAX));
    for name in ["12.wal", "00000000000000000012.wa", "+0000000000000000012.wal", "LOCK", ""] {
        assert_eq!(parse_file_name(name), None, "{name}");
    }
}

#[test]
fn random_bytes_do_not_decode() {
    let random = Random::seeded(9);
    for _ in 0..50 {
        let noise: Vec<u8> = (0..4 * BLOCK).map(|_| random.u64() as u8).collect();
        assert!(Batch::read(&header(), &noise, HEADER_BYTES).is_none());
        assert!(record::decode(&noise, 7, header().salt).is_none());
        assert_eq!(Header::decode(&noise[..BLOCK as usize]), Err(BadHeader::Unreadable));
    }
}
