//! Fuzzes a chain of two backups. If it can be read to its end, it must hold the original keys and values.
//!
//! That also applies after a file's checksum has been repaired, because the manifest has a digest of the contents.

#![expect(clippy::disallowed_methods, reason = "backups are never simulated")]

use std::fs;

use annulus_runtime::Random;

use super::*;
use crate::fuzzing::{self, mutate, pick};

#[test]
fn backup() {
    // On a busy machine the pool would keep growing, and each thread counts as 66 MiB that the case has allocated.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.max_blocking_threads(2).enable_all().build().unwrap();
    let full = [record("a", 1, "one"), record("b", 2, ""), record("c", 300, "three three three")];
    let second =
        [omitted("a", 1, "one"), omitted("c", 300, "three three three"), record("d", 4, "4")];
    let expected = [full[0].clone(), full[2].clone(), second[2].clone()];
    let packings: [fn(&mut Manifest); 2] = [|_| (), |it| it.packing.compressed = true];
    let stores = packings.map(|edit| {
        let dir = tempfile::tempdir().unwrap();
        let stored = runtime.block_on(store_chain(dir.path(), &[&full, &second], edit)).unwrap();
        (dir, stored)
    });
    fuzzing::run(400, move |random| {
        let (root, (dest, chain)) = pick(random, &stores);
        let manifest = *pick(random, &[&chain.backup, &chain.bases[0]]);
        let dir = root.path().join(manifest.id.to_string());
        let nth = random.below(manifest.files.len() as u64) as usize;
        let paths = [MANIFEST, &manifest.files[nth].name].map(|name| dir.join(name));
        let write = |files: &[Vec<u8>; 2]| {
            paths.iter().zip(files).for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
        };
        let original = paths.each_ref().map(|path| fs::read(path).unwrap());
        let (mut files, is_repaired) = (original.clone(), random.below(4) > 0);
        if is_repaired {
            files = forge(random, manifest.clone(), nth, original[1].clone());
        } else {
            mutate(random, &mut files[random.below(2) as usize]);
        }
        write(&files);
        let found = runtime.block_on(read_latest(dest));
        write(&original);
        let Ok(found) = found else { return false };
        let pairs = |all: &[Record]| {
            all.iter().map(|it| (it.key.clone(), it.value.clone())).collect::<Vec<_>>()
        };
        assert_eq!(pairs(&found), pairs(&expected));
        assert!(is_repaired || found == expected, "{found:?}");
        true
    });
}

/// Mutates the manifest or its data file `nth`, and returns both with valid checksums.
fn forge(random: &Random, mut manifest: Manifest, nth: usize, mut data: Vec<u8>) -> [Vec<u8>; 2] {
    match random.below(3) {
        0 => {
            let text = String::from_utf8(manifest.encode()).unwrap();
            let (header, body) = text.split_once('\n').unwrap();
            let mut body = body.as_bytes().to_vec();
            mutate(random, &mut body);
            let header = format!("{} {}\n", header.rsplit_once(' ').unwrap().0, Hash::of(&body));
            return [[header.into_bytes(), body].concat(), data];
        }
        1 => mutate(random, &mut data),
        _ => {
            let unpacked = manifest.packing.unpack(data.into(), &Identities::default());
            data = unpacked.unwrap().unwrap().to_vec();
            mutate(random, &mut data);
            data = manifest.packing.pack(data).unwrap();
        }
    }
    (manifest.files[nth].bytes, manifest.files[nth].xxh3) = (data.len() as u64, Hash::of(&data));
    [manifest.encode(), data]
}

async fn read_latest(dest: &Dest) -> Result<Vec<Record>, Error> {
    read_records(dest, &Chain::find(dest, None).await?).await
}
