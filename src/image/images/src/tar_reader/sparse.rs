//! Sparse file maps in GNU tar's three formats. Images should not contain sparse files, but some do.

use std::io::{self, Read};

use tar::{GnuExtSparseHeader, GnuHeader, GnuSparseHeader};

use super::{
    entries::{BLOCK, number},
    malformed,
};

/// Bounds the memory that a sparse map takes.
const EXTENTS_MAX: usize = 1 << 16;

/// A region of a sparse file that has data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    pub offset: u64,
    pub length: u64,
}

/// Reads the map from a type `S` header and its continuation blocks.
pub fn from_header(header: &GnuHeader, source: &mut impl Read) -> io::Result<Vec<Extent>> {
    let mut extents = Vec::new();
    push_extents(&header.sparse, &mut extents)?;
    let mut more = header.isextended[0] == 1;
    while more {
        let mut block = GnuExtSparseHeader::new();
        source.read_exact(block.as_mut_bytes())?;
        push_extents(block.sparse(), &mut extents)?;
        more = block.isextended[0] == 1;
    }
    Ok(extents)
}

fn push_extents(entries: &[GnuSparseHeader], extents: &mut Vec<Extent>) -> io::Result<()> {
    for entry in entries.iter().filter(|entry| entry.offset[0] != 0 && entry.numbytes[0] != 0) {
        extents.push(Extent { offset: number(&entry.offset)?, length: number(&entry.numbytes)? });
    }
    if extents.len() > EXTENTS_MAX { Err(too_many()) } else { Ok(()) }
}

/// Builds the map from the offset and length pairs of a PAX header.
pub fn from_numbers(numbers: &[u64]) -> io::Result<Vec<Extent>> {
    if numbers.len() > 2 * EXTENTS_MAX {
        return Err(too_many());
    }
    let (pairs, rest) = numbers.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(malformed("malformed sparse map"));
    }
    Ok(pairs.iter().map(|[offset, length]| Extent { offset: *offset, length: *length }).collect())
}

/// Reads the map that precedes the content: one number per line, starting with the extent count, padded to a block.
pub fn from_content(content: &mut impl Read) -> io::Result<Vec<Extent>> {
    let mut numbers: Vec<u64> = Vec::new();
    let mut digits = Vec::new();
    loop {
        let mut block = [0; BLOCK];
        content.read_exact(&mut block)?;

        for byte in block {
            if byte != b'\n' {
                digits.push(byte);
                continue;
            }

            let number = std::str::from_utf8(&digits).ok().and_then(|text| text.parse().ok());
            numbers.push(number.ok_or_else(|| malformed("malformed sparse map"))?);
            digits.clear();
            let count = usize::try_from(numbers[0]).unwrap_or(usize::MAX);
            if count > EXTENTS_MAX {
                return Err(too_many());
            }
            if numbers.len() == 1 + 2 * count {
                return from_numbers(&numbers[1..]);
            }
        }

        if digits.len() > BLOCK {
            return Err(malformed("malformed sparse map"));
        }
    }
}

/// Validates a map against the file's logical size and the number of bytes stored in the archive.
pub fn check(extents: &[Extent], size: u64, stored: u64) -> io::Result<()> {
    let mut end = 0_u64;
    let mut sum = 0_u64;
    for Extent { offset, length } in extents {
        let next = offset.checked_add(*length).filter(|next| *offset >= end && *next <= size);
        end = next.ok_or_else(|| malformed("sparse extents overlap or exceed the file size"))?;
        sum += length;
    }
    if sum == stored { Ok(()) } else { Err(malformed("sparse map does not match the stored size")) }
}

fn too_many() -> io::Error {
    malformed(format!("sparse file has more than {EXTENTS_MAX} extents"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_map_spans_blocks() {
        let mut text: String = "100\n".to_owned();
        for extent in 0..100 {
            text.push_str(&format!("{}\n{}\n", extent * 8192, 4096));
        }

        let blocks = text.len().div_ceil(BLOCK) * BLOCK;
        let mut content = text.into_bytes();
        content.resize(blocks, 0);
        content.extend(b"content");
        let mut rest = content.as_slice();
        let extents = from_content(&mut rest).expect("a map");
        assert_eq!((extents.len(), extents[99]), (100, Extent { offset: 99 * 8192, length: 4096 }));
        assert_eq!(rest, b"content");
        assert!(from_content(&mut &[b'7'; 2 * BLOCK][..]).is_err());
        assert!(from_content(&mut [b"99999999999\n".as_slice(), &[0; BLOCK]].concat().as_slice()).is_err());
    }

    #[test]
    fn inconsistent_map_is_rejected() {
        let extent = |offset, length| Extent { offset, length };
        check(&[extent(0, 10), extent(10, 5), extent(100, 0)], 100, 15).expect("a map");
        assert!(check(&[extent(0, 10), extent(9, 5)], 100, 15).is_err());
        assert!(check(&[extent(0, 10)], 9, 10).is_err());
        assert!(check(&[extent(u64::MAX, 10)], u64::MAX, 10).is_err());
        assert!(check(&[extent(0, 10)], 100, 11).is_err());
        assert!(from_numbers(&[1, 2, 3]).is_err());
    }
}
