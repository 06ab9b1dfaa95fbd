//! Seeds for tar readers.

use std::ops::Range;

const BLOCK: usize = 512;
const CHECKSUM: Range<usize> = 148..156;
const MAGIC: usize = 257;
const USTAR: &str = "ustar\x0000";
const GNU: &str = "ustar  \0";

/// Returns archives with each kind of entry and extension header. Their checksums need [`with_checksums`].
pub fn seeds() -> Vec<Vec<u8>> {
    let file = entry(USTAR, b'0', "d/f", b"content");
    let extents = ["00000000000", "00000000003", "00000001000", "00000000004"].join("\0");
    let mut sparse = entry(GNU, b'S', "s", b"content");
    put(&mut sparse, 386, &extents);
    put(&mut sparse, 483, "00000001004");

    let map = format!("{:\0<BLOCK$}content", "2\n0\n3\n512\n4\n");
    let archives = [
        vec![entry(USTAR, b'5', "d/", b""), file.clone()],
        vec![entry(USTAR, b'2', "symlink", b""), entry(USTAR, b'1', "link", b""), entry(USTAR, b'3', "device", b"")],
        vec![entry(GNU, b'L', "@", b"long/name\0"), entry(GNU, b'K', "@", b"long/link\0"), entry(GNU, b'2', "l", b"")],
        vec![
            pax(b'g', &["comment=a"]),
            pax(b'x', &["path=a/b", "size=7", "mtime=-1.5", "SCHILY.xattr.user.a=b"]),
            file.clone(),
        ],
        vec![sparse],
        vec![pax(b'x', &["GNU.sparse.size=516", "GNU.sparse.numblocks=2", "GNU.sparse.map=0,3,512,4"]), file],
        vec![
            pax(b'x', &["GNU.sparse.major=1", "GNU.sparse.minor=0", "GNU.sparse.name=s", "GNU.sparse.realsize=516"]),
            entry(USTAR, b'0', "s", map.as_bytes()),
        ],
    ];
    archives.into_iter().map(|entries| [entries.concat(), vec![0; 2 * BLOCK]].concat()).collect()
}

/// Corrects the checksum of every block that looks like a header, so that mutations get past it.
pub fn with_checksums(archive: &[u8]) -> Vec<u8> {
    let mut archive = archive.to_vec();
    for header in archive.as_chunks_mut::<BLOCK>().0.iter_mut().filter(|block| block[MAGIC] == b'u') {
        header[CHECKSUM].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        put(header, CHECKSUM.start, &format!("{sum:06o}\0"));
    }
    archive
}

fn put(header: &mut [u8], offset: usize, text: &str) {
    header[offset..offset + text.len()].copy_from_slice(text.as_bytes());
}

fn entry(magic: &str, kind: u8, name: &str, content: &[u8]) -> Vec<u8> {
    let mut entry = vec![0; BLOCK];
    put(&mut entry, 0, name);
    let size = format!("{:011o}", content.len());
    put(&mut entry, 100, &["0000644", "0000000", "0000000", &size, "00000000001"].join("\0"));
    put(&mut entry, 156, &format!("{}d/f", char::from(kind)));
    put(&mut entry, MAGIC, magic);

    entry.extend_from_slice(content);
    entry.resize(entry.len().next_multiple_of(BLOCK), 0);
    entry
}

/// Each record must be shorter than 95 bytes.
fn pax(kind: u8, records: &[&str]) -> Vec<u8> {
    let lines: Vec<String> = records.iter().map(|record| format!("{:02} {record}\n", record.len() + 4)).collect();
    entry(USTAR, kind, "pax", lines.concat().as_bytes())
}
