//! A sequential writer of bbolt database files. Keys must be added in order.
//!
//! ```text
//! pages 0, 1  meta: root bucket, page count and checksum          page 2  freelist (empty)
//! then, per bucket: its leaf pages, then its branch pages level by level; finally the leaf that lists all buckets
//!
//! page       ID u64 │ flags u16 │ count u16 │ overflow u32 │ elements │ keys and values      (little-endian, 4 KiB
//! each)
//! leaf       flags u32 │ offset u32 │ key length u32 │ value length u32          offsets are relative to the element
//! ```

use std::io::{self, Write};

use super::{Sink, SnapshotError};

const PAGE: usize = 4096;
const HEADER: usize = 16;
const ELEMENT: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREELIST: u16 = 16;
/// The flag of a leaf element whose value is a bucket.
const BUCKET: u32 = 1;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The ID of the first tree page.
const FIRST_TREE_PAGE: u64 = 3;

/// The root page and page count of a finished database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the file size.
    pub(super) fn bytes(&self) -> u64 {
        self.pages * PAGE as u64
    }

    /// Writes the meta and freelist pages.
    pub(super) fn write_head(&self, mut out: impl Write) -> io::Result<()> {
        for page_id in 0..2 {
            let mut meta = Vec::with_capacity(64);
            for field in [MAGIC, VERSION, u32::try_from(PAGE).expect("a page is small"), 0] {
                meta.extend_from_slice(&field.to_le_bytes());
            }
            // Root bucket page and sequence, freelist page, page count, transaction ID.
            for field in [self.root, 0, 2, self.pages, page_id] {
                meta.extend_from_slice(&field.to_le_bytes());
            }
            let checksum = fnv(&meta);
            meta.extend_from_slice(&checksum.to_le_bytes());
            out.write_all(&page(page_id, META, 0, &meta))?;
        }

        out.write_all(&page(2, FREELIST, 0, &[]))
    }
}

/// FNV-1a, 64 bit.
fn fnv(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |checksum, byte| (checksum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

fn page(page_id: u64, kind: u16, count: usize, body: &[u8]) -> Vec<u8> {
    let pages = (HEADER + body.len()).div_ceil(PAGE);
    let mut page = Vec::with_capacity(pages * PAGE);
    page.extend_from_slice(&page_id.to_le_bytes());
    page.extend_from_slice(&kind.to_le_bytes());
    page.extend_from_slice(&u16::try_from(count).expect("a page of 4 KiB has few elements").to_le_bytes());
    page.extend_from_slice(&u32::try_from(pages - 1).expect("a record is small").to_le_bytes());
    page.extend_from_slice(body);
    page.resize(pages * PAGE, 0);
    page
}

/// A page under construction.
struct Node {
    kind: u16,
    elements: Vec<(u32, usize, usize, u64)>,
    data: Vec<u8>,
    first: Vec<u8>,
}

impl Node {
    fn new(kind: u16) -> Self {
        Self { kind, elements: Vec::new(), data: Vec::new(), first: Vec::new() }
    }

    fn fits(&self, key: &[u8], value: &[u8]) -> bool {
        self.elements.is_empty()
            || HEADER + (self.elements.len() + 1) * ELEMENT + self.data.len() + key.len() + value.len() <= PAGE
    }

    /// Adds an element. A leaf uses `flags` and `value`; a branch uses `page`.
    fn add(&mut self, flags: u32, key: &[u8], value: &[u8], page: u64) {
        if self.elements.is_empty() {
            self.first = key.to_vec();
        }
        self.elements.push((flags, key.len(), value.len(), page));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn page(&self, page_id: u64) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.elements.len() * ELEMENT + self.data.len());
        let encode_u32 = |size: usize| u32::try_from(size).expect("a record is small").to_le_bytes();
        let mut at = 0;
        for (index, (flags, key, value, page)) in self.elements.iter().enumerate() {
            let offset = encode_u32((self.elements.len() - index) * ELEMENT + at);
            if self.kind == LEAF {
                body.extend_from_slice(&flags.to_le_bytes());
                body.extend_from_slice(&offset);
                body.extend_from_slice(&encode_u32(*key));
                body.extend_from_slice(&encode_u32(*value));
            } else {
                body.extend_from_slice(&offset);
                body.extend_from_slice(&encode_u32(*key));
                body.extend_from_slice(&page.to_le_bytes());
            }
            at += key + value;
        }

        body.extend_from_slice(&self.data);
        self::page(page_id, self.kind, self.elements.len(), &body)
    }
}

/// Writes the B+ trees. Only the first key of each page is kept in memory.
pub(super) struct Writer<W> {
    out: W,
    next: u64,
    leaf: Node,
    /// The first key and ID of each leaf page of the current bucket.
    level: Vec<(Vec<u8>, u64)>,
    bucket: Option<&'static [u8]>,
    buckets: Vec<(&'static [u8], u64)>,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W) -> Self {
        Self { out, next: FIRST_TREE_PAGE, leaf: Node::new(LEAF), level: Vec::new(), bucket: None, buckets: Vec::new() }
    }

    fn put(&mut self, node: &Node) -> io::Result<u64> {
        let page_id = self.next;
        let page = node.page(page_id);
        self.next += (page.len() / PAGE) as u64;
        self.out.write_all(&page)?;
        Ok(page_id)
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let leaf = std::mem::replace(&mut self.leaf, Node::new(LEAF));
        let page_id = self.put(&leaf)?;
        self.level.push((leaf.first, page_id));
        Ok(())
    }

    /// Finishes the current tree and returns its root page.
    fn end_tree(&mut self) -> io::Result<u64> {
        self.end_leaf()?;
        let mut level = std::mem::take(&mut self.level);
        while level.len() > 1 {
            let mut parents = Vec::new();
            let mut node = Node::new(BRANCH);
            for (key, page_id) in level {
                if !node.fits(&key, &[]) {
                    let full = std::mem::replace(&mut node, Node::new(BRANCH));
                    let written = self.put(&full)?;
                    parents.push((full.first, written));
                }
                node.add(0, &key, &[], page_id);
            }

            let written = self.put(&node)?;
            parents.push((node.first, written));
            level = parents;
        }

        Ok(level[0].1)
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        if let Some(name) = self.bucket.take() {
            let root = self.end_tree()?;
            self.buckets.push((name, root));
        }
        Ok(())
    }

    /// Writes the root leaf, which lists all buckets, and returns the layout.
    pub(super) fn finish(mut self) -> Result<Layout, SnapshotError> {
        self.end_bucket()?;
        for (name, root) in std::mem::take(&mut self.buckets) {
            let mut bucket = [0; 16];
            bucket[..8].copy_from_slice(&root.to_le_bytes());
            self.leaf.add(BUCKET, name, &bucket, 0);
        }
        let root = self.end_tree()?;
        Ok(Layout { root, pages: self.next })
    }
}

impl<W: Write> Sink for Writer<W> {
    type Error = SnapshotError;

    fn bucket(&mut self, name: &'static [u8]) -> Result<(), SnapshotError> {
        self.end_bucket()?;
        self.bucket = Some(name);
        Ok(())
    }

    fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        if !self.leaf.fits(key, value) {
            self.end_leaf()?;
        }
        self.leaf.add(0, key, value, 0);
        Ok(())
    }
}
