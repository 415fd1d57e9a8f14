//! Files of bbolt, the database in which etcd keeps its keys: written whole, and read in order.
//!
//! A file is a list of pages. Each bucket is a tree of pages; the first two pages name the root of
//! the tree that holds the buckets.
//!
//! Source: the format of bbolt, version 2.

use std::iter::{Peekable, once, repeat_n};

/// Size of the pages that are written.
const PAGE_BYTES: usize = 4_096;
/// Sizes of pages that other systems write.
const PAGE_SIZES: [u32; 5] = [4_096, 8_192, 16_384, 32_768, 65_536];
const PAGE_HEAD_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_HEAD_BYTES: usize = 16;
const META_BYTES: usize = 64;
const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// Kinds of pages.
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;
/// Flag of a leaf's element that is a bucket.
const IS_BUCKET: u32 = 1;
/// No tree is deeper; a damaged file might have circles.
const DEPTH_MAX: usize = 32;

pub(crate) type Pair = (Vec<u8>, Vec<u8>);
/// The pairs of a bucket, in order of their keys.
pub(crate) type Pairs = Box<dyn Iterator<Item = Pair> + Send>;

/// Error of a file that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BoltError {
    /// The file is of another kind.
    #[error(
        "the file is not an etcd database; use a file that `etcdctl snapshot save` has written"
    )]
    OtherKind,
    /// The file contradicts itself.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
}

/// The bytes of a file with these buckets: their number, and the pages in order. The names ascend.
/// Every bucket is asked twice for its pairs, first to learn how many pages it takes.
pub(crate) fn file<F: Fn() -> Pairs + Send>(
    buckets: Vec<(&'static str, F)>,
) -> (u64, impl Iterator<Item = Vec<u8>> + Send) {
    let mut next = 3;
    let roots: Vec<(&'static str, u64, u64, F)> = buckets
        .into_iter()
        .map(|(name, pairs)| {
            let first = next;
            let mut tree = Tree::new(first, pairs());
            tree.by_ref().for_each(drop);
            next = tree.next;
            (name, first, tree.root(), pairs)
        })
        .collect();
    let names: Vec<Pair> = roots
        .iter()
        .map(|(name, _, root, _)| {
            let bucket = [root.to_le_bytes(), [0; 8]].concat();
            (name.as_bytes().to_vec(), bucket)
        })
        .collect();
    let root = leaf(next, &names, IS_BUCKET);
    let pages = next + (root.len() / PAGE_BYTES) as u64;

    let metas = [0, 1].map(|id| meta(id, next, pages));
    let trees = roots
        .into_iter()
        .flat_map(|(_, first, _, pairs)| Tree::new(first, pairs()));
    let free = page(2, FREE_LIST, 0, vec![]);
    let all = metas.into_iter().chain(once(free)).chain(trees);
    (pages * PAGE_BYTES as u64, all.chain(once(root)))
}

fn meta(id: u64, root: u64, pages: u64) -> Vec<u8> {
    let mut body = [MAGIC, VERSION, PAGE_BYTES as u32, 0]
        .map(u32::to_le_bytes)
        .concat();
    // The root's pages and sequence, the free list, the number of pages, and the transaction.
    body.extend([root, 0, 2, pages, id].map(u64::to_le_bytes).concat());
    body.extend(checksum(&body).to_le_bytes());
    page(id, META, 0, body)
}

/// FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Adds the head, and fills up the last page.
fn page(id: u64, kind: u16, count: usize, body: Vec<u8>) -> Vec<u8> {
    let bytes = (PAGE_HEAD_BYTES + body.len()).next_multiple_of(PAGE_BYTES);
    let mut page = Vec::with_capacity(bytes);
    page.extend(id.to_le_bytes());
    page.extend(kind.to_le_bytes());
    page.extend((count as u16).to_le_bytes());
    page.extend(((bytes / PAGE_BYTES - 1) as u32).to_le_bytes());
    page.extend(body);
    page.extend(repeat_n(0, bytes - page.len()));
    page
}

fn leaf(id: u64, pairs: &[Pair], flags: u32) -> Vec<u8> {
    let mut heads = vec![];
    let mut data = vec![];
    for (index, (key, value)) in pairs.iter().enumerate() {
        // Counts from this element.
        let at = (pairs.len() - index) * ELEMENT_BYTES + data.len();
        let head = [flags, at as u32, key.len() as u32, value.len() as u32];
        heads.extend(head.map(u32::to_le_bytes).concat());
        data.extend_from_slice(key);
        data.extend_from_slice(value);
    }
    heads.extend(data);
    page(id, LEAF, pairs.len(), heads)
}

fn branch(id: u64, children: &[(Vec<u8>, u64)]) -> Vec<u8> {
    let mut heads = vec![];
    let mut data = vec![];
    for (index, (key, child)) in children.iter().enumerate() {
        let at = (children.len() - index) * ELEMENT_BYTES + data.len();
        heads.extend([at as u32, key.len() as u32].map(u32::to_le_bytes).concat());
        heads.extend(child.to_le_bytes());
        data.extend_from_slice(key);
    }
    heads.extend(data);
    page(id, BRANCH, children.len(), heads)
}

/// The pages of a bucket: all leaves, then each level above them.
struct Tree {
    next: u64,
    pairs: Peekable<Pairs>,
    /// First key and number of each page of the level that is being written, and of the one below.
    level: Vec<(Vec<u8>, u64)>,
    below: Peekable<std::vec::IntoIter<(Vec<u8>, u64)>>,
}

impl Tree {
    fn new(next: u64, pairs: Pairs) -> Self {
        Self {
            next,
            pairs: pairs.peekable(),
            level: vec![],
            below: vec![].into_iter().peekable(),
        }
    }

    /// The last page, once all are written.
    fn root(&self) -> u64 {
        self.level.first().map_or(0, |(_, root)| *root)
    }
}

/// Takes elements for one page: as many as fit, and at least one.
fn fill<T>(from: &mut Peekable<impl Iterator<Item = T>>, bytes: impl Fn(&T) -> usize) -> Vec<T> {
    let mut left = PAGE_BYTES - PAGE_HEAD_BYTES;
    let mut taken = vec![];
    while let Some(element) =
        from.next_if(|element| taken.is_empty() || ELEMENT_BYTES + bytes(element) <= left)
    {
        left = left.saturating_sub(ELEMENT_BYTES + bytes(&element));
        taken.push(element);
    }
    taken
}

impl Iterator for Tree {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let id = self.next;
        // An empty bucket has one empty leaf.
        let is_first = self.level.is_empty() && self.below.peek().is_none();
        let (first, page) = if is_first || self.pairs.peek().is_some() {
            let pairs = fill(&mut self.pairs, |(key, value)| key.len() + value.len());
            let first = pairs.first().map(|(key, _)| key.clone());
            (first, leaf(id, &pairs, 0))
        } else {
            if self.below.peek().is_none() {
                if self.level.len() < 2 {
                    return None;
                }
                self.below = std::mem::take(&mut self.level).into_iter().peekable();
            }
            let mut children = fill(&mut self.below, |(key, _)| key.len());
            // A branch has two children or more. It may overflow its page, like a leaf.
            if self.below.len() == 1 {
                children.extend(self.below.next());
            }
            let first = children.first().map(|(key, _)| key.clone());
            (first, branch(id, &children))
        };

        self.level.push((first.unwrap_or_default(), id));
        self.next += (page.len() / PAGE_BYTES) as u64;
        Some(page)
    }
}

/// Reads a file in place, such as one that is mapped into memory.
#[derive(Clone, Copy)]
pub(crate) struct BoltReader<'a> {
    file: &'a [u8],
    page_bytes: usize,
    root: u64,
}

type PairSlices<'a> = (&'a [u8], &'a [u8]);

/// The pairs of a bucket in order, up to the first error.
pub(crate) struct BucketPairs<'a> {
    reader: BoltReader<'a>,
    /// The pages from the root down: whether each is a leaf, and its elements that are left.
    path: Vec<(bool, std::vec::IntoIter<PairSlices<'a>>)>,
    /// Ends a walk that reads pages again and again.
    bytes_left: usize,
}

impl<'a> BoltReader<'a> {
    /// Opens the newest state in the file.
    pub(crate) fn open(file: &'a [u8]) -> Result<Self, BoltError> {
        let mut newest = None;
        for at in once(0).chain(PAGE_SIZES) {
            let start = at as usize + PAGE_HEAD_BYTES;
            let Some(meta) = file.get(start..start + META_BYTES) else {
                break;
            };
            let (fields, sum) = meta.split_at(META_BYTES - 8);
            let [magic, version, page_bytes] = [0, 4, 8].map(|at| u32_at(fields, at));
            let is_meta = (magic, version, u64_at(sum, 0)) == (MAGIC, VERSION, checksum(fields));
            let is_place = at == 0 || at == page_bytes;
            if is_meta && is_place && PAGE_SIZES.contains(&page_bytes) {
                let root = u64_at(fields, 16);
                let written = u64_at(fields, 48);
                newest = newest.max(Some((written, page_bytes, root)));
            }
        }

        let (_, page_bytes, root) = newest.ok_or(BoltError::OtherKind)?;
        Ok(Self {
            file,
            page_bytes: page_bytes as usize,
            root,
        })
    }

    /// The pairs of the bucket `name`. There are none if there is no such bucket. Together they are
    /// no larger than the file (ETCD-13).
    pub(crate) fn pairs(self, name: &str) -> Result<BucketPairs<'a>, BoltError> {
        let mut pairs = BucketPairs {
            reader: self,
            path: vec![],
            bytes_left: self.file.len(),
        };
        pairs.enter(self.page(self.root)?)?;
        let mut found = None;
        while let Some((key, value)) = pairs.next_pair()? {
            if key == name.as_bytes() {
                found = Some(value);
            }
        }

        if let Some(bucket) = found {
            let (head, inside) = bucket.split_at_checked(BUCKET_HEAD_BYTES).ok_or(SHORT)?;
            pairs.enter(match u64_at(head, 0) {
                // A small bucket is one page inside of its parent's.
                0 => inside,
                root => self.page(root)?,
            })?;
        }
        Ok(pairs)
    }

    /// A page, with those into which it overflows.
    fn page(&self, id: u64) -> Result<&'a [u8], BoltError> {
        let bytes_of = |pages: u64| usize::try_from(pages).ok()?.checked_mul(self.page_bytes);
        let find = || {
            let rest = self.file.get(bytes_of(id)?..)?;
            let overflow = u32_at(rest.get(..PAGE_HEAD_BYTES)?, 12);
            rest.get(..bytes_of(u64::from(overflow) + 1)?)
        };
        find().ok_or(CUT_SHORT)
    }
}

impl<'a> BucketPairs<'a> {
    fn enter(&mut self, page: &'a [u8]) -> Result<(), BoltError> {
        self.bytes_left = self.bytes_left.checked_sub(page.len()).ok_or(CIRCLE)?;
        if self.path.len() == DEPTH_MAX {
            return Err(CIRCLE);
        }
        let elements = elements(page)?.into_iter();
        self.path.push((u16_at(page, 8) == LEAF, elements));
        Ok(())
    }

    fn next_pair(&mut self) -> Result<Option<PairSlices<'a>>, BoltError> {
        while let Some((is_leaf, elements)) = self.path.last_mut() {
            match elements.next() {
                Some(pair) if *is_leaf => return Ok(Some(pair)),
                Some((_, child)) => self.enter(self.reader.page(u64_at(child, 0))?)?,
                None => drop(self.path.pop()),
            }
        }
        Ok(None)
    }
}

impl<'a> Iterator for BucketPairs<'a> {
    type Item = Result<PairSlices<'a>, BoltError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_pair().transpose()
    }
}

pub(crate) const CUT_SHORT: BoltError =
    BoltError::Damaged("its end is missing or changed; copy or save it again");
const SHORT: BoltError = BoltError::Damaged("a page is too short");
const CIRCLE: BoltError = BoltError::Damaged("its pages form a circle");

/// The keys of a page, with the values of a leaf or the children's numbers of a branch.
fn elements(page: &[u8]) -> Result<Vec<PairSlices<'_>>, BoltError> {
    let is_leaf = match page.get(8..10).ok_or(SHORT)? {
        kind if kind == LEAF.to_le_bytes() => true,
        kind if kind == BRANCH.to_le_bytes() => false,
        _ => return Err(BoltError::Damaged("a page is of an unknown kind")),
    };
    let count = usize::from(u16_at(page.get(..PAGE_HEAD_BYTES).ok_or(SHORT)?, 10));
    let (heads, _) = page[PAGE_HEAD_BYTES..].as_chunks::<ELEMENT_BYTES>();

    // Elements that shared their bytes would be larger than the file.
    let mut bytes_left = page.len();
    let read = |(index, head): (usize, &[u8; ELEMENT_BYTES])| {
        // Counts from the element.
        let from = PAGE_HEAD_BYTES + index * ELEMENT_BYTES;
        let skip = if is_leaf { 4 } else { 0 };
        let [at, key] = [skip, skip + 4].map(|at| u32_at(head, at) as usize);
        let value = if is_leaf {
            u32_at(head, 12) as usize
        } else {
            0
        };
        let data = page.get(from + at..from + at + key + value)?;
        bytes_left = bytes_left.checked_sub(ELEMENT_BYTES + data.len())?;
        let (key, value) = data.split_at(key);
        let child = &page[from + 8..from + ELEMENT_BYTES];
        Some((key, if is_leaf { value } else { child }))
    };

    let elements: Option<Vec<_>> = heads.iter().take(count).enumerate().map(read).collect();
    elements
        .filter(|elements| elements.len() == count)
        .ok_or(SHORT)
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;

    fn written(buckets: &[(&'static str, Vec<Pair>)]) -> Vec<u8> {
        let buckets = buckets.iter().cloned().map(|(name, pairs)| {
            let pairs = move || Box::new(pairs.clone().into_iter()) as Pairs;
            (name, pairs)
        });
        let (bytes, pages) = file(buckets.collect());
        let file: Vec<u8> = pages.flatten().collect();
        assert_eq!(file.len() as u64, bytes);
        file
    }

    fn pairs(reader: &BoltReader<'_>, name: &str) -> Result<Vec<Pair>, BoltError> {
        let copy = |(key, value): PairSlices<'_>| (key.to_vec(), value.to_vec());
        reader.pairs(name)?.map(|pair| pair.map(copy)).collect()
    }

    /// Three levels of pages, long values, and an empty bucket.
    #[test]
    fn what_was_written_is_read() {
        let many = (0..60_000_u64).map(|key| (key.to_be_bytes().to_vec(), vec![7; 40]));
        let long = vec![(vec![1], vec![2; 10_000]), (vec![2], vec![])];
        let buckets = [("a", vec![]), ("b", many.collect()), ("c", long)];
        let file = written(&buckets);
        for (name, expected) in buckets {
            let reader = BoltReader::open(&file).unwrap();
            assert!(pairs(&reader, name).unwrap() == expected, "{name}");
        }
        let reader = BoltReader::open(&file).unwrap();
        assert_eq!(pairs(&reader, "d").unwrap(), []);
    }

    /// A rule of the format that no reader checks.
    #[test]
    fn every_branch_has_at_least_two_children() {
        for count in 0..40 {
            let pairs = (0..count).map(|key| (vec![key; PAGE_BYTES / 5], vec![0; PAGE_BYTES]));
            let all: Vec<Pair> = pairs.collect();
            for page in Tree::new(4, Box::new(all.clone().into_iter())) {
                let children = elements(&page).unwrap().len();
                assert!(u16_at(&page, 8) == LEAF || children >= 2, "{count}");
            }
            let file = written(&[("b", all.clone())]);
            let reader = BoltReader::open(&file).unwrap();
            assert!(self::pairs(&reader, "b").unwrap() == all, "{count}");
        }
    }

    /// ETCD-13.
    #[test]
    fn the_pairs_of_a_page_are_no_larger_than_the_page() {
        let mut page = leaf(3, &[(vec![1], vec![]), (vec![2], vec![0; 3_000])], 0);
        assert!(elements(&page).is_ok());

        page[PAGE_HEAD_BYTES + 12..][..4].copy_from_slice(&3_000_u32.to_le_bytes());

        assert!(elements(&page).is_err());
    }

    proptest! {
        /// A file comes from anywhere.
        #[test]
        fn a_damaged_file_gives_an_error_or_pairs(
            changes in prop::collection::vec((0_usize..40_000, any::<u8>()), 1..20),
        ) {
            let many = (0..400_u64).map(|key| (key.to_be_bytes().to_vec(), vec![7; 40]));
            let mut file = written(&[("b", many.collect())]);
            for (at, byte) in changes {
                let at = at % file.len();
                file[at] = byte;
            }
            if let Ok(reader) = BoltReader::open(&file) {
                let _ = pairs(&reader, "b");
            }
        }
    }
}
